"""Samples from logits on the host, when only a few candidates can win.

A GPU idles meanwhile. For a few dozen tokens, plain Python is several times faster than the hundred
array operations of `pxd.worker.sampling.sampler`. `pxd.scheduler.sampling` defines the result.

With 152,000 logits, a lone token would otherwise take 0.2 to 0.4 ms longer from its candidates, and
up to 10 ms longer from all logits. A fast card needs about 4 ms for the whole token.

Scores are (logit - largest logit) / temperature.
"""

import math
import sys
from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from pxd.scheduler.sampling import (
    HASH_MULTIPLIERS,
    UNIFORM_SCALE,
    Floats,
    SamplingState,
    Tokens,
    bits_to_gumbel,
    hash_tokens,
    noise_bits,
    noise_key,
)
from pxd.worker.sampling.lucky_tokens import find_lucky_tokens, limit_noise_bits
from pxd.worker.sampling.numpy_ops import top_k_candidates

MAX_CANDIDATES = 256
NUCLEUS_CANDIDATES = 128
"""Without top-k, the nucleus is looked for among this many of the likeliest tokens."""
_UINT32 = 0xFFFFFFFF
_MAX_LOG_REST = 32 * math.log(2)  # No vocabulary has more tokens, and none weighs more than 1.


def try_sample_on_host(
    logits: NDArray[np.float32], state: SamplingState, position: int
) -> int | None:
    """Sample from `logits` ``(vocab,)``, to which masks and penalties have been applied.

    Returns None if the likeliest and the luckiest tokens do not settle it, or if one of them is not
    finite. The caller then uses the general sampler.
    """
    params = state.params
    if state.top_k > MAX_CANDIDATES:
        return None
    tokens = top_k_candidates(logits, state.top_k or NUCLEUS_CANDIDATES)
    values = logits[tokens].tolist()
    if not 0 < len(values) <= MAX_CANDIDATES or not math.isfinite(sum(values)):
        return None
    is_complete = state.top_k or len(values) < NUCLEUS_CANDIDATES  # No other token can stay.
    is_complete = is_complete or (min(values) - max(values)) / params.temperature < state.min_score
    if not is_complete and params.min_p:
        return None
    if not is_complete and params.top_p >= 1:
        return _sample_unfiltered(logits, tokens, state, position)
    ranked = sorted(zip((-value for value in values), tokens.tolist(), strict=True))
    if is_complete:
        return _sample_ranked(ranked, state.top_k or len(ranked), None, state, position)

    # Nothing was filtered before, so top-p refers to the whole vocabulary.
    weights = np.exp((logits - max(values)) / params.temperature)
    total = float(weights.sum())
    token = _sample_ranked(ranked, NUCLEUS_CANDIDATES, total, state, position)
    if token is not None:
        return token
    # The nucleus is wider. It mostly has the winner among all tokens, which then is its winner too.
    token = _sample_unfiltered(logits, tokens, state, position)
    is_likelier = logits > logits[token]
    is_likelier[:token] |= logits[:token] == logits[token]
    return token if (weights * is_likelier).sum() < params.top_p * total else None


def try_sample_from_top(
    tokens: list[int],
    raw: list[float],
    logits: list[float],
    max_total: float,
    state: SamplingState,
    position: int,
) -> int | None:
    """Sample one row from its candidates, if that is easy; see `candidates.py`.

    Args:
        raw: The candidates' logits, which masks and penalties have lowered to `logits`.
        max_total: An upper bound of the row's `Candidates.totals`.
    """
    params = state.params
    floor = min(raw)
    ascending = sorted(logits)
    k = 1 if state.is_greedy else state.top_k
    cutoff = ascending[-k] if 0 < k <= len(tokens) else -math.inf
    if params.min_p and not state.is_greedy:
        # It is a little low, so that `_sample_ranked` has the last word on rounding.
        cutoff = max(cutoff, ascending[-1] + params.temperature * (state.min_score - 1e-6))
    ranked = sorted(
        [(-value, tokens[i]) for i, value in enumerate(logits) if value >= cutoff and value > floor]
    )
    if not ranked or state.is_greedy:
        return ranked[0][1] if ranked else None
    if cutoff > floor:
        return _sample_ranked(ranked, len(ranked), None, state, position)
    if params.top_p >= 1 or params.temperature > 1 or k or params.min_p or floor == -math.inf:
        return None
    # Top-p refers to all tokens. Below temperature 1, the others weigh less than they do at 1.
    largest, best = max(raw), ascending[-1]
    rest = max_total - sum([math.exp(value - largest) for value in raw if value > floor])
    rest += (len(raw) - len(ranked)) * math.exp(floor - largest)
    log_rest = (
        math.log(max(rest, sys.float_info.min))
        + largest
        - floor
        + (floor - best) / params.temperature
    )
    known = sum([math.exp((-value - best) / params.temperature) for value, _ in ranked])
    totals = known, known + math.exp(min(log_rest, _MAX_LOG_REST))
    narrow, wide = (_sample_ranked(ranked, len(ranked), total, state, position) for total in totals)
    return wide if narrow == wide else None


def sample_among(
    tokens: NDArray[np.int32], logits: NDArray[np.float32], state: SamplingState, position: int
) -> int:
    """Sample as if the vocabulary had only `tokens`, whose largest logit must be finite."""
    order = np.lexsort((tokens, -logits))[: 1 if state.is_greedy else state.top_k or None]
    ranked = list(zip((-logits[order]).tolist(), tokens[order].tolist(), strict=True))
    token = None if state.is_greedy else _sample_ranked(ranked, len(ranked), None, state, position)
    return ranked[0][1] if token is None else token


def _sample_ranked(
    ranked: list[tuple[float, int]],
    k: int,
    total: float | None,
    state: SamplingState,
    position: int,
) -> int | None:
    """Sample from the first `k` of `ranked` and their ties; None if the nucleus is wider.

    Args:
        ranked: Negated logits with their tokens, sorted.
        total: The mass to which top-p refers, unless it is that of these tokens.
    """
    params = state.params
    best, _ = ranked[0]
    kth, _ = ranked[:k][-1]  # There may be fewer than k.
    min_score = max(state.min_score, (best - kth) / params.temperature)
    pairs = (
        (token, score)
        for value, token in ranked
        if (score := (best - value) / params.temperature) >= min_score
    )
    if total is not None:
        scores = _select_nucleus(pairs, params.top_p * total)
    else:
        scores = dict(pairs)
        if params.top_p < 1:
            mass = params.top_p * sum(map(math.exp, scores.values()))
            scores = _select_nucleus(scores.items(), mass)
    if len(scores) < 2:
        return next(iter(scores), None)
    # The Gumbel-max trick: the argmax of score plus noise is a sample of the softmax.
    key = noise_key(params.seed, position)
    return max(scores, key=lambda token: scores[token] + _gumbel_noise(token, key))


def _sample_unfiltered(
    logits: NDArray[np.float32], likeliest: Tokens, state: SamplingState, position: int
) -> int:
    """Sample from all tokens, but compute noise only for the `likeliest` and the luckiest."""
    key = noise_key(state.params.seed, position)
    temperature = state.params.temperature
    best, floor = float(logits[likeliest].max()), float(logits[likeliest].min())

    def score(tokens: Tokens) -> Floats:
        bits = hash_tokens(tokens.astype(np.uint32), np.array(key, np.int32).view(np.uint32))
        return (logits[tokens].astype(np.float64) - best) / temperature + bits_to_gumbel(bits)

    # Any other token needs this much noise to win.
    lead = score(likeliest).max() + (best - floor) / temperature
    if (lucky := find_lucky_tokens(key, lead, len(logits))) is None:
        bits = noise_bits(state.params.seed, position, len(logits))
        lucky = np.flatnonzero(bits <= limit_noise_bits(lead)).tolist()
    tokens = np.concatenate([likeliest, np.array(lucky, np.int64)])
    return int(tokens[score(tokens).argmax()])


def _select_nucleus(scores: Iterable[tuple[int, float]], mass: float) -> dict[int, float]:
    """Return the first `scores` whose exponentials add up to `mass`; none if all fall short."""
    nucleus = {}
    cumulative = 0.0
    for token, score in scores:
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
