"""Gives pxd's completions to the engine alone, token by token, and measures how they differ.

Texts cannot be compared: another batch rounds differently, and after a near tie all tokens differ.
So the engine reads pxd's tokens, and its log probabilities judge each. It runs in a process of its
own: `python -m pxd.doctor.full.engine_alone KIND MODEL DIRECTORY`.
"""

import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from pathlib import Path

import msgspec
import numpy as np

from pxd.engine.sampling import gumbel_noise

Score = Callable[[Sequence[int], Sequence[int]], Iterator[np.ndarray]]
"""Reads a prompt, then tokens one by one, and yields the float32 logits ``(vocab,)`` before each.
`load(path)` in each executor's `alone.py` returns one."""

ENGINES = {
    "mlx": ("mlx-lm", "mlx"),
    "torch": ("transformers", "torch"),
    "sglang": ("transformers", "torch"),
    "llama.cpp": ("llama.cpp", "llama_cpp"),
}
"""By the kind of executor: the engine to compare it with, and the package of its `alone.py`."""
COMPLETIONS, COMPARISONS = "completions.json", "comparisons.json"
TOP_K = 40
TIE_NATS = 0.25
"""Rounding decides whether a token that is so close to the last of `TOP_K` is among them."""


class Completion(msgspec.Struct, kw_only=True):
    """`top` has the largest log probabilities at each token, the largest first, if they were asked
    for. With a `seed`, tokens were sampled from `TOP_K` at temperature 1."""

    prompt: list[int] = []
    tokens: list[int] = []
    top: list[list[float]] = []
    seed: int | None = None
    times: list[float] = []
    """The seconds from the request to each token."""


class Comparison(msgspec.Struct):
    """For each token, in nats: the mean error of its `top`, and by how much the engine prefers
    another token. `times` are as in `Completion`."""

    errors: list[float]
    gaps: list[float]
    times: list[float]


def compare(completion: Completion, logits: Sequence[np.ndarray], times: list[float]) -> Comparison:
    errors, gaps = [], []
    for index, (token, row) in enumerate(zip(completion.tokens, logits, strict=True)):
        logprobs = row - np.logaddexp.reduce(row.astype(np.float64))
        if not np.isfinite(logprobs[token]):
            raise ValueError(f"it gives token {index + 1} the log probability {logprobs[token]}")
        best = np.sort(logprobs)[::-1]
        if completion.top:
            top = completion.top[index]
            errors.append(float(np.abs(best[: len(top)] - top).mean()))
        if completion.seed is None:
            gaps.append(float(best[0] - logprobs[token]))
            continue
        position, last = len(completion.prompt) + index, best[TOP_K - 1]
        scores = logprobs + gumbel_noise(completion.seed, position, len(row))
        rival = scores.max(where=logprobs > last + TIE_NATS, initial=scores[token])
        gaps.append(float(max(rival - scores[token], last - logprobs[token])))
    return Comparison(errors, gaps, times)


def main(kind: str, model: str, directory: str) -> None:
    completions = msgspec.json.decode(
        Path(directory, COMPLETIONS).read_bytes(), type=list[Completion]
    )
    score: Score = import_module(f"pxd.executors.{ENGINES[kind][1]}.alone").load(Path(model))
    # A long prompt is read only once if both layouts have continued it alike.
    alike = defaultdict(list)
    comparisons: dict[int, Comparison] = {}
    for index, each in enumerate(completions):
        alike[tuple(each.prompt), tuple(each.tokens)].append(index)
    for (prompt, tokens), indices in alike.items():
        began, logits, times = time.monotonic(), [], []
        for row in score(prompt, tokens):
            logits.append(row)
            times.append(time.monotonic() - began)
        comparisons |= {index: compare(completions[index], logits, times) for index in indices}
    in_order = [comparisons[index] for index in range(len(completions))]
    Path(directory, COMPARISONS).write_bytes(msgspec.json.encode(in_order))


if __name__ == "__main__":
    main(*sys.argv[1:])
