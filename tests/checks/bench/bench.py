"""What all measurements share: models, repetitions, and the rows of the report."""

import json
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Protocol, TypeVar

from tests.checks.bench import models
from tests.checks.bench.client import Prompts, RandomPrompt, Result
from tests.checks.bench.report import Row, Skipped, compare

SampleT = TypeVar("SampleT")
DTYPE = "bfloat16"
"""Of all weights, for pxd and its baselines."""


@dataclass
class Bench:
    """One run. `root` is a scratch directory; `quick` asks for fewer and smaller measurements.

    `real` is the directory of a model to measure instead of those with random weights.
    """

    root: Path
    models: Path
    quick: bool
    real: Path | None = None
    rows: list[Row] = field(default_factory=list)
    skipped: list[Skipped] = field(default_factory=list)
    failed: bool = False
    _counter: Iterator[int] = field(default_factory=count)

    def model(self, name: str) -> Path:
        return self.real or models.model(name, self.models, DTYPE)

    def layers(self, name: str) -> int:
        return self.config(name, "num_hidden_layers")

    def config(self, name: str, key: str) -> int:
        config = json.loads((self.model(name) / "config.json").read_text())
        return int(config.get("text_config", config)[key])

    def executor(self, otherwise: str = "mlx") -> list[str]:
        """Options with which a real model runs as it does for users."""
        return ["--executor", "auto" if self.real else otherwise]

    def new_path(self, name: str) -> Path:
        """A path below `root` that nothing has used yet."""
        return self.root / f"{next(self._counter)}-{name}"

    def compare(
        self,
        key: str,
        what: str,
        unit: str,
        ours: list[float],
        theirs: list[float],
        *,
        more_is_better: bool = False,
    ) -> None:
        section = key.partition(".")[0]
        row = compare(section, key, what, unit, ours, theirs, more_is_better=more_is_better)
        self.rows.append(row)

    def record(self, key: str, what: str, unit: str, *samples: float) -> None:
        section = key.partition(".")[0]
        self.rows.append(Row(section=section, key=key, what=what, unit=unit, ours=samples))

    def skip(self, section: str, what: str, why: str) -> None:
        self.skipped.append(Skipped(section=section, what=what, why=why))
        say(f"    skipped: {what}: {why}")

    def fail(self, section: str, what: str, why: str) -> None:
        self.failed = True
        self.skip(section, what, why)


def alternate(rounds: int, *sides: Callable[[int], SampleT]) -> list[list[SampleT]]:
    """Take one sample of each side per round, in turns. Each side is called with the round's
    number."""
    samples: list[list[SampleT]] = [[] for _ in sides]
    for number in range(rounds):
        for kept, side in zip(samples, sides, strict=True):
            kept.append(side(number))
    return samples


def prompts(key: str, number: int, streams: int, tokens: int) -> Prompts:
    """The same for all sides of a round, and never in a prefix cache."""
    return tuple(RandomPrompt(tokens, f"{key} {number} {index}") for index in range(streams))


@dataclass(frozen=True)
class Load:
    """What each stream asks for, in tokens."""

    prompt: int
    output: int


class Server(Protocol):
    """A pxd cluster or a baseline."""

    def generate(self, prompts: Prompts, tokens: int) -> Result: ...


def measure(
    key: str, rounds: int, streams: int, load: Load, *servers: Server
) -> list[list[Result]]:
    """Let servers take turns with the same load, after a warm-up of each."""

    def ask(server: Server) -> Callable[[int], Result]:
        return lambda number: server.generate(
            prompts(key, number, streams, load.prompt), load.output
        )

    warm_up = Load(8, 4)
    for server in servers:
        server.generate(prompts(f"{key} warm", 0, streams, warm_up.prompt), warm_up.output)
    return alternate(rounds, *(ask(server) for server in servers))


def compare_loads(
    bench: Bench, key: str, what: str, ours: Sequence[Result], theirs: Sequence[Result]
) -> None:
    """Rows for the time to the first token, the time per token and the tokens per second."""
    series: tuple[tuple[str, str, str, Callable[[Result], float]], ...] = (
        ("ttft", "first token", "ms", lambda result: 1e3 * result.ttft_s),
        ("token", "per token", "ms", lambda result: 1e3 * result.token_s),
        ("rate", "all together", "tokens/s", lambda result: result.tokens_per_s),
    )
    for name, of_what, unit, metric in series:
        a, b = [metric(result) for result in ours], [metric(result) for result in theirs]
        more = name == "rate"
        bench.compare(f"{key}.{name}", f"{what}: {of_what}", unit, a, b, more_is_better=more)


def say(line: str) -> None:
    """Print progress to stderr."""
    print(line, file=sys.stderr, flush=True)
