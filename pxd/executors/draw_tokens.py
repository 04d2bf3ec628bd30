"""Samples tokens on the host for those rows of logits that are not decoded greedily."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from pxd.engine.sampling import ConstraintError, Pool, Sampler, logprobs
from pxd.executors.protocol import SampleResult, Scored
from pxd.wire import MIN_LOGPROB, Logprobs

Numbers = NDArray[np.floating[Any]]


def rows_to_copy(samplers: Sequence[Sampler], positions: Sequence[int]) -> list[int]:
    """Return the rows whose logits `draw_tokens` needs; the others need only the greatest token."""
    return [
        row
        for row, (sampler, position) in enumerate(zip(samplers, positions, strict=True))
        if sampler.pool is None
        and sampler.given(position) is None
        and (sampler.sampling.logprobs is not None or not sampler.takes_greatest(position))
    ]


class Given:
    """The rows of a step whose tokens are given. Their log probabilities are computed together, on
    the device: a prompt has far more tokens than an answer."""

    def __init__(
        self, samplers: Sequence[Sampler], positions: Sequence[int], vocabulary: int
    ) -> None:
        found = [
            (row, token, sampler.sampling.logprobs or 0)
            for row, (sampler, position) in enumerate(zip(samplers, positions, strict=True))
            if (token := sampler.given(position)) is not None
        ]
        self.rows = [row for row, _, _ in found]
        self._tokens, self._tops = [token for _, token, _ in found], [top for *_, top in found]
        # The first stage refuses tokens beyond the vocabulary, but perhaps only in the next step.
        self.indices = [[token % vocabulary] for token in self._tokens]
        self.top = min(max(self._tops, default=0) or 1, vocabulary)

    def fill(
        self, drawn: list[SampleResult], own: Numbers, best: NDArray[Any], values: Numbers
    ) -> list[SampleResult]:
        """Put in the tokens, given the log probabilities ``(rows, 1)`` of `indices`, and the `top`
        likeliest tokens ``(rows, top)`` with theirs."""
        own, values = (np.clip(each.astype(float), MIN_LOGPROB, 0) for each in (own, values))
        asked = zip(self.rows, self._tokens, self._tops, strict=True)
        numbers = zip(own.tolist(), best.tolist(), values.tolist(), strict=True)
        for (row, token, top), ([score], others, scores) in zip(asked, numbers, strict=True):
            pairs = zip(others, scores, strict=True)
            ranked = sorted(pairs, key=lambda pair: (-pair[1], pair[0]))
            drawn[row] = Scored(token, Logprobs(score, tuple(ranked[:top])))
        return drawn


def _vector(pool: Pool) -> SampleResult:
    try:
        return pool.vector()
    except ConstraintError as stuck:
        return stuck


def draw_tokens(
    greatest: Sequence[int],
    logits: NDArray[Any] | None,
    samplers: Sequence[Sampler],
    positions: Sequence[int],
) -> list[SampleResult]:
    """Draw one token for each row, or compute its vector. Rows with a given token come later.

    `greatest` are the tokens with the greatest logits. `logits` ``(rows, vocabulary)`` are finite
    and belong to `rows_to_copy`; None if there are none.
    """
    tokens: list[SampleResult] = list(greatest)
    for row, sampler in enumerate(samplers):
        if sampler.pool is not None:
            tokens[row] = _vector(sampler.pool)
    if logits is None:
        return tokens
    for row, scores in zip(rows_to_copy(samplers, positions), logits, strict=True):
        sampler, position, token = samplers[row], positions[row], greatest[row]
        if not sampler.takes_greatest(position):
            try:
                token = sampler.draw(scores, position)
            except ConstraintError as stuck:
                tokens[row] = stuck
                continue
        top = sampler.sampling.logprobs
        tokens[row] = token if top is None else Scored(token, logprobs(scores, token, top))
    return tokens
