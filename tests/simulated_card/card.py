"""Gives processes a simulated card, and reads its trace. `card.cpp` describes the card."""

import ctypes
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import pytest

from pxd.wire import MAX_DRAFT_TOKENS
from scripts.packaging.install_llama_cpp import Unavailable
from tests.simulated_card.build import build_card
from tests.simulated_card.shapes import FIRST_TOKEN

COMPUTING_ENGINE = os.environ.get("CARD_ENGINE", "cpu")
"""`scripts/check vulkan` sets this to llama.cpp's Vulkan backend."""
CPU_INDEX = -1


def skip_without_card() -> None:
    """Skip the current test, with the reason, if this machine cannot build the card."""
    try:
        build_card()
    except Unavailable as reason:
        pytest.skip(f"no simulated card: {reason}")


class Event(NamedTuple):
    """A line of the card's trace."""

    name: str
    size: int  # tokens of a graph or pass, otherwise bytes
    detail: int  # the second number of the line, such as the nodes of a graph
    card: int  # its index in the machine, or `CPU_INDEX`

    @property
    def is_prefill(self) -> bool:
        """Whether the model's layers ran more tokens than a decode step can have."""
        return self.name == "pass" and self.size > MAX_DRAFT_TOKENS + 1


class Pass(NamedTuple):
    """A forward pass of a card that computes nothing."""

    seconds: float  # its price
    tokens: int  # 0 for an MTP head's
    card: int


class CardSpeed(NamedTuple):
    tflops: float
    bandwidth: float  # GB/s
    host_bandwidth: float

    def __str__(self) -> str:
        return ",".join(map(str, self))


FAST = CardSpeed(tflops=2000, bandwidth=2000, host_bandwidth=200)
"""Tests hardly wait for this card."""


class SimulatedCard:
    """A card whose memory is shared by all processes that use it."""

    def __init__(
        self,
        directory: Path,
        mib: int = 8192,
        *,
        computes: bool = True,
        integrated: bool = False,
        speed: CardSpeed = FAST,
        ms_per_graph: float = 0,
        ms_per_token: float = 0,
        is_metal: bool = False,
        reads_weights: bool = True,
        other_cards: Sequence[tuple[int, CardSpeed]] = (),
        cpu_speed: CardSpeed | None = None,
        speedup: float = 1,
    ) -> None:
        """Build the card, if necessary. Raises `Unavailable` if this machine cannot.

        Args:
            directory: Gets the card's state and trace.
            computes: If false, the card invents logits, at its `speed`, and takes no RAM.
            is_metal: Whether it has Metal's name, and its check at exit.
            reads_weights: If false, new processes neither read nor hash weights, so that a sparse
                file of real size loads at once.
            other_cards: The MiB and speeds of the machine's further cards.
            cpu_speed: If set, a stage on the CPU is simulated like one on a card.
            speedup: A pass takes only its price divided by this.
        """
        self._library = build_card()
        self.directory = directory.resolve()
        self.directory.mkdir(parents=True, exist_ok=True)
        self._trace_offset = 0
        (self.directory / "trace").touch()
        (self.directory / "passes").touch()
        self._settings = {
            "CARD_DIR": str(self.directory),
            "CARD_MIB": f"{mib}i" if integrated else str(mib),
            "CARD_ENGINE": COMPUTING_ENGINE if computes else "none",
            "CARD_MS": f"{ms_per_graph},{ms_per_token}",
            "CARD_SPEED": str(speed),
        }
        for other_mib, other_speed in other_cards:
            self._settings["CARD_MIB"] += f",{other_mib}"
            self._settings["CARD_SPEED"] += f" {other_speed}"
        if cpu_speed:
            self._settings["CARD_CPU"] = str(cpu_speed)
        if speedup != 1:
            self._settings["CARD_SPEEDUP"] = str(speedup)
        if is_metal:
            self._settings["CARD_NAME"] = "MTL0"
        if not reads_weights:
            self._settings["LD_PRELOAD"] = str(self._library.with_name("no_weights.so"))
            self._settings["PYTHONPATH"] = str(Path(__file__).with_name("sparse_site"))

    def accept_drafts(self, chance: float) -> None:
        """In new processes, let a drafter's token be right by this chance; see `CARD_ACCEPT`."""
        self._settings["CARD_ACCEPT"] = str(chance)
        self._settings["CARD_FIRST"] = str(FIRST_TOKEN)

    def play_answer(self, tokens: Sequence[int], are_drafted: Sequence[bool]) -> None:
        """Answer the next long prompt with `tokens`. The MTP head gets the marked ones right."""
        pairs = zip(tokens, are_drafted, strict=True)
        lines = [f"{token} {token if is_drafted else token + 1}\n" for token, is_drafted in pairs]
        (self.directory / "answer").write_text("".join(lines))

    def environment(self) -> dict[str, str]:
        """Return the variables that give this card to a daemon, or another Python process."""
        search_path = [str(self._library.parent), os.environ.get("LD_LIBRARY_PATH")]
        return self._settings | {
            "LLAMA_CPP_LIB_PATH": str(self._library.parent),
            # An executor's sandbox lets it read the first of these, and write the second.
            "LD_LIBRARY_PATH": os.pathsep.join(filter(None, search_path)),
            "CUDA_CACHE_PATH": str(self.directory),
        }

    def llama_server_environment(self) -> dict[str, str]:
        """Return the variables that give this card to a dynamically linked `llama-server`."""
        preloaded = self._settings.get("LD_PRELOAD", "")
        return self._settings | {"LD_PRELOAD": f"{preloaded} {self._library}"}

    @contextmanager
    def plugged_in(self) -> Iterator[None]:
        """Let llama.cpp in this process, and in new child processes, use the card."""
        # The bindings must load their libraries first, or the process would get two copies.
        import pxd.backends.llama_cpp.library  # noqa: F401

        library = ctypes.CDLL(str(self._library))
        library.card_plug_in.restype = ctypes.c_bool
        with patch.dict(os.environ, self.environment()):
            assert library.card_plug_in(), "the card is lost, or GGML_VK_VISIBLE_DEVICES hides it"
            try:
                yield
            finally:
                library.card_unplug()

    def take(self, *mib: int) -> None:
        """Set the memory that another program holds, of each card or of all."""
        (self.directory / "taken").write_text(" ".join(map(str, mib)))

    def lose(self) -> None:
        """Make each further graph fail, and hide the card from new processes."""
        (self.directory / "lost").touch()

    def fail_late(self, nth_pass: int) -> None:
        """Let a pass fail as on Metal, counted from 1 for the next. Its context stays broken."""
        (self.directory / "fail").write_text(str(nth_pass))

    @contextmanager
    def hurried(self) -> Iterator[None]:
        """Let passes take no time. They keep their prices."""
        flag = self.directory / "hurry"
        flag.touch()
        try:
            yield
        finally:
            flag.unlink()

    def passes(self, start: float, end: float) -> list[Pass]:
        """Return the passes that began between two values of `time.monotonic()`."""
        *lines, _unfinished = (self.directory / "passes").read_text().split("\n")
        return [
            Pass(float(seconds), int(tokens), int(card))
            for began, seconds, tokens, card in map(str.split, lines)
            if start <= float(began) <= end
        ]

    def held_bytes(self, index: int) -> int:
        """Return what running processes hold now of a card, or of `CPU_INDEX`."""
        files = self.directory.glob(f"0000:0{index + 1}:00.0/*")
        return sum(
            int(file.read_text() or 0) for file in files if Path("/proc", file.name, "exe").exists()
        )

    def new_events(self) -> list[Event]:
        """Return what the card has done since the last call."""
        with (self.directory / "trace").open() as trace:
            trace.seek(self._trace_offset)
            lines = [line for line in trace if line.endswith("\n")]
        self._trace_offset += sum(map(len, lines))
        return [
            Event(name, int(size), int(detail), int(card))
            for _, _, name, size, detail, *_, card in map(str.split, lines)
        ]
