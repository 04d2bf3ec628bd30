"""Samples from logits on the host, when top-k or top-p leaves only a few candidates.

A GPU idles meanwhile. For a few dozen tokens, plain Python is several times faster than the hundred
array operations of `pxd.executors.sampling.sampler`. `pxd.scheduler.sampling` defines the result.

A token's *score* is (logit - largest logit) / temperature, so exp(score) is its probability
relative to the likeliest token. The *nucleus* is the set that top-p keeps. A helper that cannot
decide returns no scores, and the caller then falls back to the general sampler.
"""

import math

import numpy as np
from numpy.typing import NDArray

from pxd.executors.sampling.numpy_ops import top_k_candidates
from pxd.scheduler.sampling import HASH_MULTIPLIERS, UNIFORM_SCALE, SamplingState, noise_key

MAX_CANDIDATES = 256
NUCLEUS_CANDIDATES = 128
"""Without top-k, the nucleus is looked for among this many of the likeliest tokens."""
_UINT32 = 0xFFFFFFFF


def sample_from_few(logits: NDArray[np.float32], state: SamplingState, position: int) -> int | None:
    """Sample from `logits` ``(vocab,)``, to which masks and penalties have been applied.

    Returns None if there are too many candidates, or if one of them is not finite.
    """
    params = state.params
    only_top_p = params.top_p < 1 and not params.min_p and not state.top_k
    if not (only_top_p or 0 < state.top_k <= MAX_CANDIDATES):
        return None
    scores = _top_scores(logits, state.top_k or NUCLEUS_CANDIDATES, params.temperature)
    if params.min_p:
        min_score = math.log(params.min_p)
        scores = {token: score for token, score in scores.items() if score >= min_score}
    if scores and params.top_p < 1:
        if only_top_p:
            # Nothing was filtered before, so top-p refers to the whole vocabulary.
            total = float(np.exp((logits - logits.max()) / params.temperature).sum())
        else:
            total = sum(map(math.exp, scores.values()))
        scores = _nucleus(scores, params.top_p * total)
    # The Gumbel-max trick: the argmax of score plus noise is a sample of the softmax.
    key = noise_key(params.seed, position)
    return max(scores, key=lambda token: scores[token] + _gumbel_noise(token, key), default=None)


def _top_scores(logits: NDArray[np.float32], k: int, temperature: float) -> dict[int, float]:
    """Map the top `k` tokens and their ties, in order, to their scaled distance from the best."""
    tokens = top_k_candidates(logits, k)
    if not 0 < len(tokens) <= MAX_CANDIDATES:
        return {}
    values = logits[tokens].tolist()
    if not math.isfinite(sum(values)):
        return {}
    ranked = sorted(zip(tokens.tolist(), values, strict=True), key=lambda pair: -pair[1])
    _, best = ranked[0]
    _, kth = ranked[:k][-1]  # There may be fewer than k.
    return {token: (value - best) / temperature for token, value in ranked if value >= kth}


def _nucleus(scores: dict[int, float], mass: float) -> dict[int, float]:
    """Return the first `scores` whose exponentials add up to `mass`; none if all fall short."""
    nucleus = {}
    cumulative = 0.0
    for token, score in scores.items():
        nucleus[token] = score
        cumulative += math.exp(score)
        if cumulative >= mass:
            return nucleus
    return {}


def _gumbel_noise(token: int, key: int) -> float:
    """Compute `pxd.scheduler.sampling.gumbel_noise` for one token."""
    first, second, third = HASH_MULTIPLIERS
    bits = (token * first + key) & _UINT32
    bits = ((bits ^ (bits >> 16)) * second) & _UINT32
    bits = ((bits ^ (bits >> 13)) * third) & _UINT32
    return -math.log(-math.log1p(-((bits >> 1) + 0.5) * UNIFORM_SCALE))
