"""The GPU of a check or a benchmark: this machine's first NVIDIA GPU, or a simulated card."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from statistics import fmean

import psutil

from pxd.executors.unusable_gpu import GPU_REQUIRED_VAR
from pxd.machine import hardware
from pxd.planning.machines import CPU, find_machine
from scripts.packaging.install_llama_cpp import Unavailable
from tests.simulated_card.card import CardSpeed, Pass, SimulatedCard

SAMPLE_MS = 100
NO_DRAFTS = 0.001
"""Like random weights, a simulated card then repeats no words."""
NO_GPU = "This machine has no NVIDIA GPU with a working driver, so nothing was run."


class NvidiaGpu:
    """Asks `nvidia-smi` about the first GPU that `CUDA_VISIBLE_DEVICES` leaves."""

    is_simulated = False

    def __init__(self) -> None:
        visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").partition(",")[0]
        self._query = ["nvidia-smi", f"--id={visible or 0}", "--format=csv,noheader,nounits"]
        [[name, self._uuid]] = self._ask("--query-gpu=name,uuid")
        self.title = f"{name}, driver {hardware.nvidia_driver()}"

    def _ask(self, query: str) -> list[list[str]]:
        output = subprocess.check_output([*self._query, query], text=True, timeout=30)
        return [line.split(", ") for line in output.splitlines()]

    def environment(self, *, for_pxd: bool = True) -> dict[str, str]:
        """Return the variables that give a new process this GPU, and no other."""
        # Tests that load a model themselves would otherwise fall back to the CPU, and pass.
        return {"CUDA_VISIBLE_DEVICES": self._uuid, GPU_REQUIRED_VAR: "1"}

    def free_bytes(self) -> int:
        [[mib]] = self._ask("--query-gpu=memory.free")
        return int(mib) << 20

    def used_bytes(self, processes: Sequence[psutil.Process]) -> int:
        """Return what the driver has given to these processes, their CUDA contexts included."""
        pids = {str(process.pid) for process in processes}
        rows = self._ask("--query-compute-apps=pid,used_memory")
        return sum(int(mib) << 20 for pid, mib in rows if pid in pids and mib.isdigit())

    def passes(self, start: float, end: float) -> list[Pass]:
        """Only a simulated card lists them."""
        return []

    hurried = staticmethod(nullcontext)

    @contextmanager
    def watch_busy_share(self) -> Iterator[Callable[[], float]]:
        """Yield a function that gives, after the block, the share of it in which a kernel ran."""
        command = [*self._query, "--query-gpu=utilization.gpu", f"--loop-ms={SAMPLE_MS}"]
        samples: list[int] = []
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watcher:
            assert watcher.stdout is not None
            watcher.stdout.readline()  # It has started, and this sample is from before the block.
            try:
                yield lambda: fmean(samples or [0]) / 100
            finally:
                watcher.terminate()
                samples += map(int, filter(str.isdigit, watcher.stdout.read().split()))


class SimulatedGpu:
    """Gives each process a card of its own, with the memory and the speeds of a data sheet.

    With `computes`, the cards run the CPU's kernels. Otherwise they read no weights, and only sleep
    for the time that a pass would take.
    """

    is_simulated = True

    def __init__(self, name: str, directory: Path, *, computes: bool) -> None:
        """Raises `ValueError` for an unknown name."""
        self._spec = find_machine(name)
        self._directory = directory
        self._computes = computes
        self.cards: list[SimulatedCard] = []
        self.draft_chance = NO_DRAFTS
        """That a draft token is right if those before it are, on new cards."""
        self.title = f"a simulated {self._spec.name}, which is not a GPU"

    def environment(self, *, for_pxd: bool = True) -> dict[str, str]:
        """Return the variables that give a new process a new card. Raises `Unavailable`."""
        card = SimulatedCard(
            self._directory / f"card{len(self.cards)}",
            self.free_bytes() >> 20,
            computes=self._computes,
            speed=CardSpeed(self._spec.tflops, self._spec.bandwidth, CPU.bandwidth),
            reads_weights=self._computes,
        )
        if not self._computes:
            card.accept_drafts(self.draft_chance)
        self.cards.append(card)
        variables = card.environment() if for_pxd else card.llama_server_environment()
        return variables | {"CARD_NAME": "CUDA0"}

    def free_bytes(self) -> int:
        return int(self._spec.memory_gib * 2**30)

    def used_bytes(self, processes: Sequence[psutil.Process]) -> int:
        return sum(card.held_bytes(0) for card in self.cards)

    def passes(self, start: float, end: float) -> list[Pass]:
        """Return the passes of the card that was busiest between two `time.monotonic()`."""
        by_card = (card.passes(start, end) for card in self.cards)
        return max(by_card, key=lambda passes: sum(one.seconds for one in passes))

    @contextmanager
    def hurried(self) -> Iterator[None]:
        """Let passes take no time, for what is not measured."""
        with ExitStack() as stack:
            for card in self.cards:
                stack.enter_context(card.hurried())
            yield

    @contextmanager
    def watch_busy_share(self) -> Iterator[Callable[[], float]]:
        """Like a GPU that stages share, it counts the seconds of all cards together."""
        start = time.monotonic()
        seconds = 0.0
        yield lambda: seconds / (end - start)
        end = time.monotonic()
        seconds = sum(one.seconds for card in self.cards for one in card.passes(start, end))


Gpu = NvidiaGpu | SimulatedGpu


def open_gpu(card: str, directory: Path, *, computes: bool) -> Gpu:
    """Return the simulated `card`, or without a name the real GPU. Exits if there is none."""
    if not card:
        return NvidiaGpu() if hardware.nvidia_driver() else sys.exit(NO_GPU)
    try:
        gpu = SimulatedGpu(card, directory, computes=computes)
        gpu.environment()
    except (ValueError, Unavailable) as error:
        sys.exit(f"There is no simulated card: {error}")
    return gpu
