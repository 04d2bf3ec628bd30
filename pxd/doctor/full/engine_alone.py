"""Replays pxd's completions on the bare engine, without pxd, and measures how the two differ.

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
from typing import NamedTuple

import msgspec
import numpy as np

from pxd.scheduler.sampling import gumbel_noise

Score = Callable[[Sequence[int], Sequence[int]], Iterator[np.ndarray]]
"""Reads a prompt, then tokens one by one, and yields the float32 logits ``(vocab,)`` before each.
`load(path)` in each executor's `alone.py` returns one."""


class ReferenceEngine(NamedTuple):
    name: str
    package: str
    """The package in `pxd.executors` whose `alone.py` runs it."""


ENGINES = {
    "mlx": ReferenceEngine("mlx-lm", "mlx"),
    "torch": ReferenceEngine("transformers", "torch"),
    "sglang": ReferenceEngine("transformers", "torch"),
    "llama.cpp": ReferenceEngine("llama.cpp", "llama_cpp"),
}
"""The engine to compare with, for each kind of executor."""
COMPLETIONS = "completions.json"
COMPARISONS = "comparisons.json"
TOP_K = 40
TIE_NATS = 0.25
"""Rounding decides whether a token that is so close to the last of `TOP_K` is among them."""


class Completion(msgspec.Struct, kw_only=True):
    """The token ids of one completion by pxd.

    `top` has the largest log probabilities at each token in descending order, if they were asked
    for. With a `seed`, tokens were sampled from `TOP_K` at temperature 1; without one, greedily.
    """

    prompt: list[int] = []
    tokens: list[int] = []
    top: list[list[float]] = []
    seed: int | None = None
    num_cached: int = 0
    prefill_s: float = 0.0
    times: list[float] = []
    """The seconds from the request to each token. With `top`, one without text arrives late."""


class Comparison(msgspec.Struct):
    """How the engine alone differs from a completion. Each list has an entry for each token.

    Attributes:
        errors: The mean absolute error of `Completion.top`, in nats. Empty without `top`.
        gaps: By how many nats the engine prefers another token; 0 if it agrees.
        times: The seconds from the start until the engine had the token's logits.
    """

    errors: list[float]
    gaps: list[float]
    times: list[float]


def compare(completion: Completion, logits: Sequence[np.ndarray], times: list[float]) -> Comparison:
    """Compare a completion with the engine's logits, which are ``(vocab,)`` for each token.

    Raises `ValueError` if the engine gives one of the tokens no finite log probability.
    """
    errors = []
    gaps = []
    for index, (token, row) in enumerate(zip(completion.tokens, logits, strict=True)):
        logprobs = row - np.logaddexp.reduce(row.astype(np.float64))
        if not np.isfinite(logprobs[token]):
            raise ValueError(f"it gives token {index + 1} the log probability {logprobs[token]}")
        descending = np.sort(logprobs)[::-1]
        if completion.top:
            top = completion.top[index]
            errors.append(float(np.abs(descending[: len(top)] - top).mean()))
        if completion.seed is None:
            gaps.append(float(descending[0] - logprobs[token]))
            continue
        # Repeat the sampling with the same noise. A token is wrong by as much as another one beats
        # it, or as it falls short of the top k.
        position = len(completion.prompt) + index
        top_k_cutoff = descending[TOP_K - 1]
        scores = logprobs + gumbel_noise(completion.seed, position, len(row))
        is_surely_in_top_k = logprobs > top_k_cutoff + TIE_NATS
        best_score = scores.max(where=is_surely_in_top_k, initial=scores[token])
        beaten_by = best_score - scores[token]
        below_top_k_by = top_k_cutoff - logprobs[token]
        gaps.append(float(max(beaten_by, below_top_k_by)))
    return Comparison(errors, gaps, times)


def main(kind: str, model: str, directory: str) -> None:
    """Read `COMPLETIONS` in `directory`, score them, and write `COMPARISONS` there."""
    completions = msgspec.json.decode(
        Path(directory, COMPLETIONS).read_bytes(), type=list[Completion]
    )
    package = ENGINES[kind].package
    score: Score = import_module(f"pxd.backends.{package}.alone").load(Path(model))
    # A long prompt is read only once if the whole and the split model have continued it alike.
    indices_by_tokens = defaultdict(list)
    comparisons: dict[int, Comparison] = {}
    for index, completion in enumerate(completions):
        indices_by_tokens[tuple(completion.prompt), tuple(completion.tokens)].append(index)
    for (prompt, tokens), indices in indices_by_tokens.items():
        start_time = time.monotonic()
        logits = []
        times = []
        for row in score(prompt, tokens):
            logits.append(row)
            times.append(time.monotonic() - start_time)
        comparisons |= {index: compare(completions[index], logits, times) for index in indices}
    in_order = [comparisons[index] for index in range(len(completions))]
    Path(directory, COMPARISONS).write_bytes(msgspec.json.encode(in_order))


if __name__ == "__main__":
    main(*sys.argv[1:])
