"""What all measurements share: prompts, and taking turns."""

import sys
from collections.abc import Callable
from dataclasses import dataclass

from tests.checks.bench.client import Prompts, RandomPrompt


def alternate[SampleT](rounds: int, *sides: Callable[[int], SampleT]) -> list[list[SampleT]]:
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


def say(line: str) -> None:
    """Print progress to stderr."""
    print(line, file=sys.stderr, flush=True)
