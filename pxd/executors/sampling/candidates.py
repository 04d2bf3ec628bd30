"""Samples a whole batch on the host, from only the likeliest tokens of each row.

A device finds these *candidates* in a few kernels, and they are a thousandth of the logits. All
other tokens lie at or below the *floor*, the smallest logit among a row's candidates. Masks,
penalties and a negative bias keep them there. So the candidates *decide* a row if its filters cut
above the floor, and then give exactly the token of `pxd.scheduler.sampling`. A row that they do not
decide is sampled from all its logits.

Example: with top-k 20 and a presence penalty, a row is decided if 20 candidates are still above the
floor after the penalty.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.executors.sampling.host_sampling import try_sample_from_top
from pxd.scheduler.sampling import (
    ConstraintError,
    Floats,
    SamplingState,
    bits_to_gumbel,
    hash_tokens,
    noise_key,
)

NUM_CANDIDATES = 128
"""Twice the largest top-k that models recommend, which leaves room for penalties and ties."""
MIN_VOCAB_SIZE = 2 * NUM_CANDIDATES
TOTAL_TOLERANCE = 1e-3
"""The max relative error of `Candidates.totals`, which a device sums in float32."""


class Candidates(NamedTuple):
    """The largest logits of some rows, in any order. Ties for the last place may be missing."""

    tokens: NDArray[np.int32]  # (rows, n)
    logits: NDArray[np.float32]  # (rows, n)
    totals: NDArray[np.float32]
    """For each row, the sum of exp(logit - largest logit) over the vocabulary. It is NaN if the
    largest is not finite or any is NaN, and infinite if it was not computed."""

    def take(self, rows: Sequence[int]) -> "Candidates":
        """Return the ascending `rows`."""
        if len(rows) == len(self.totals):
            return self
        index = np.array(rows, np.intp)
        return Candidates(self.tokens[index], self.logits[index], self.totals[index])


class DeviceLogits(NamedTuple):
    """Logits that stay on a device without an array library, which has found their candidates."""

    candidates: Candidates
    read_rows: Callable[[Sequence[int]], NDArray[np.float32]]
    """Copies some ascending rows to the host, as ``(rows, vocab)``."""


def may_decide(state: SamplingState, position: int) -> bool:
    """Whether candidates can decide the token at `position`, if the logits allow it."""
    return state.suits_candidates and state.prompt_token(position) is None


def choose_tokens(
    candidates: Candidates, states: Sequence[SamplingState], positions: Sequence[int]
) -> list[int | None]:
    """Return each row's token, or None if its candidates do not decide it. Changes no state."""
    totals = candidates.totals.tolist()
    rows = [
        row
        for row, (state, position) in enumerate(zip(states, positions, strict=True))
        if may_decide(state, position) and not math.isnan(totals[row])
    ]
    chosen: list[int | None] = [None] * len(states)
    if len(rows) == 1:
        [row] = rows
        tokens, logits = candidates.tokens[row].tolist(), candidates.logits[row].tolist()
        chosen[row] = try_sample_from_top(tokens, logits, states[row], positions[row])
        if chosen[row] is not None:
            return chosen
    if rows:
        # Infinite logits, and bounds that overflow, lead to undecided rows at worst.
        with np.errstate(invalid="ignore", over="ignore"):
            winners = _choose_in_batch(
                candidates.take(rows),
                [states[row] for row in rows],
                [positions[row] for row in rows],
            )
        for row, token in zip(rows, winners, strict=True):
            chosen[row] = token if token >= 0 else None
    return chosen


def _choose_in_batch(
    candidates: Candidates, states: Sequence[SamplingState], positions: Sequence[int]
) -> list[int]:
    """Return a token for each row, or -1."""
    raw = candidates.logits.astype(np.float64)
    floor = raw.min(axis=1, keepdims=True)
    is_raw = list(map(SamplingState.keeps_raw_logits, states, positions))
    logits = raw if all(is_raw) else _process(candidates.tokens, raw.copy(), states, positions)
    tokens, logits = _rank(candidates.tokens, logits)
    is_known = logits > floor  # Of the other tokens, not even the order is known.

    # A greedy row is one whose top-p leaves only the first token.
    settings = [
        (1.0, 1, 0.0, -math.inf)
        if state.is_greedy
        else (state.params.temperature, state.top_k, state.params.top_p, state.min_score)
        for state in states
    ]
    temperature, top_k, top_p, min_score = np.array(settings).T[:, :, None]
    rows = np.arange(len(states))
    best = logits[:, :1]
    scores = (logits - best) / temperature
    floor_score = (floor - best) / temperature
    has_kth = (top_k > 0) & (top_k <= scores.shape[1])
    kth = scores[rows, (top_k * has_kth)[:, 0].astype(np.intp) - 1][:, None]
    cutoff = np.maximum(min_score, np.where(has_kth, kth, -np.inf))
    is_closed = (cutoff > floor_score) | (floor == -np.inf)

    # The unknown tokens that pass top-k and min-p weigh between `min_rest` and `max_rest`.
    min_rest = max_rest = np.zeros_like(floor)
    if not is_closed.all():
        at_least, at_most = _count_others(raw, floor, candidates.totals[:, None])
        at_most = np.where(temperature <= 1, at_most, np.inf)
        at_most = np.fmin(at_most + (~is_known).sum(axis=1, keepdims=True), states[0].vocab_size)
        is_plain = np.array(is_raw)[:, None] & (temperature == 1) & (top_k == 0)
        is_plain &= (min_score == -np.inf) & np.isfinite(at_least)
        max_rest = np.where(is_closed, 0, at_most * np.exp(floor_score))
        min_rest = np.where(is_plain & ~is_closed, at_least * np.exp(floor_score), 0)

    is_kept = is_known & (scores >= cutoff)
    width = max(1, int(is_kept.sum(axis=1).max()))
    tokens = tokens[:, :width]
    scores = np.where(is_kept[:, :width], scores[:, :width], -np.inf)
    mass = np.exp(scores).cumsum(axis=1)
    known_mass = mass[:, -1:]
    # Top-p keeps a token if those before it fall short. The first always stays.
    top_p = np.where(top_p < 1, top_p, np.inf)
    max_nucleus = top_p * (known_mass + max_rest)
    scores[:, 1:][mass[:, :-1] >= max_nucleus] = -np.inf
    keys = [noise_key(state.params.seed, at) for state, at in zip(states, positions, strict=True)]
    bits = hash_tokens(tokens.astype(np.uint32), np.array(keys, np.int32).view(np.uint32)[:, None])
    winner = (scores + bits_to_gumbel(bits)).argmax(axis=1)

    # The widest nucleus must end among the candidates, and the narrowest must have the winner.
    min_nucleus = (top_p * (known_mass + min_rest))[:, 0]
    is_decided = is_known[:, 0] & (is_closed | (known_mass >= max_nucleus))[:, 0]
    is_decided &= (winner == 0) | (mass[rows, winner - 1] < min_nucleus)
    chosen: list[int] = np.where(is_decided, tokens[rows, winner], -1).tolist()
    return chosen


def _rank(tokens: NDArray[np.int32], logits: Floats) -> tuple[NDArray[np.int32], Floats]:
    """Sort each row by descending logit, and ties by token id."""
    rows = np.arange(len(tokens))[:, None]
    order = np.argsort(-logits, axis=1)
    ranked = logits[rows, order]
    if (ranked[:, 1:] == ranked[:, :-1]).any():
        order = np.lexsort((tokens, -logits), axis=1)  # It takes several times as long.
    return tokens[rows, order], ranked


def _count_others(logits: Floats, floor: Floats, totals: NDArray[Any]) -> tuple[Floats, Floats]:
    """Bound how many tokens at the floor would weigh as much as all that are no candidates.

    That is at temperature 1. At a lower one, they weigh less.
    """
    largest = logits.max(axis=1, keepdims=True)
    rest = totals - np.exp(logits - largest).sum(axis=1, keepdims=True)
    error = TOTAL_TOLERANCE * totals
    scale = np.exp(largest - floor)
    return np.maximum(rest - error, 0) * scale, (rest + error) * scale


def _process(
    tokens: NDArray[np.int32],
    logits: Floats,
    states: Sequence[SamplingState],
    positions: Sequence[int],
) -> Floats:
    """Apply masks, bias and penalties to the candidates' `logits`, in place."""
    for row, state in enumerate(states):
        if state.mask is not None:
            try:
                logits[row, ~state.mask.allowed()[tokens[row]]] = -np.inf
            except ConstraintError:
                logits[row] = -np.inf  # The sampler meets the error again, and reports it.

    offsets = np.arange(len(states)) << 32
    keys = (tokens + offsets[:, None]).ravel()
    order = keys.argsort()
    keys = keys[order]
    flat = logits.reshape(-1)

    def find(ids: list[NDArray[np.int64]]) -> tuple[NDArray[np.intp], NDArray[np.bool_]]:
        """Return where in `flat` each row's `ids` are, and which of them are candidates at all."""
        wanted = np.concatenate(ids) + offsets.repeat(list(map(len, ids)))
        index = np.minimum(keys.searchsorted(wanted), len(keys) - 1)
        is_found = keys[index] == wanted
        return order[index[is_found]], is_found

    suppressed = list(map(SamplingState.suppressed, states, positions))
    if any(map(len, suppressed)):
        flat[find(suppressed)[0]] = -np.inf
    if any(state.bias.size for state in states):
        index, is_found = find([state.bias_tokens for state in states])
        flat[index] += np.concatenate([state.bias for state in states])[is_found]
    seen = [state.counts.tokens for state in states]
    if any(map(len, seen)):
        index, is_found = find(seen)
        by_row = np.array([state.params.repetition_penalty for state in states])
        repetition = by_row[index // tokens.shape[1]]
        values = flat[index]
        values = np.where(values > 0, values / repetition, values * repetition)
        flat[index] = values - np.concatenate([state.penalties() for state in states])[is_found]
    return logits
