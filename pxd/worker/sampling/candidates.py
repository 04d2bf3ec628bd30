"""Samples a whole batch on the host, from only the likeliest tokens of each row.

A device finds these *candidates* in a few kernels, and they are a thousandth of the logits. All
other tokens lie at or below the *floor*, the smallest logit among a row's candidates. Masks,
penalties and a negative bias keep them there. So the candidates *decide* a row if its filters cut
above the floor, or if no other token has enough noise to win from the floor. They then give exactly
the token of `pxd.scheduler.sampling`. A row that they do not decide is sampled from all its logits.

Example: with top-k 20 and a presence penalty, a row is decided if 20 candidates are still above the
floor after the penalty.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.request_options import MIN_LOGPROB
from pxd.scheduler.sampling import (
    ConstraintError,
    Floats,
    Mask,
    SamplingState,
    Tokens,
    bits_to_gumbel,
    hash_tokens,
    noise_key,
)
from pxd.wire import Logprobs
from pxd.worker.sampling.host_sampling import try_sample_from_top
from pxd.worker.sampling.lucky_tokens import find_lucky_tokens

NUM_CANDIDATES = 128
"""Twice the largest top-k that models recommend, which leaves room for penalties and ties."""
MIN_VOCAB_SIZE = 2 * NUM_CANDIDATES
MAX_SINGLE_ROWS = 8
"""For so few rows, such as a token and its drafts, plain Python is faster than arrays."""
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

    def compute_logprobs(self, row: int, token: int, num_top: int) -> Logprobs:
        """Return the log probabilities of a row that has been decided for `token`."""
        tokens = self.tokens[row]
        logits = self.logits[row]
        scores = np.clip(logits - logits.max() - np.log(self.totals[row]), MIN_LOGPROB, 0)
        top = np.lexsort((tokens, -logits))[:num_top]
        likeliest = tuple(zip(tokens[top].tolist(), scores[top].tolist(), strict=True))
        return Logprobs(float(scores[(tokens == token).argmax()]), likeliest)


class DeviceLogits(NamedTuple):
    """Logits that stay on a device without an array library, which has found their candidates."""

    candidates: Candidates
    read_rows: Callable[[Sequence[int]], NDArray[np.float32]]
    """Copies some ascending rows to the host, as ``(rows, vocab)``. The next call may overwrite
    them."""


def may_decide(state: SamplingState, position: int) -> bool:
    """Whether candidates can decide the token at `position`, if the logits allow it."""
    return state.suits_candidates and state.prompt_token(position) is None


class CandidateChooser:
    """Chooses the tokens of some rows. It changes no state, and is valid until one changes.

    Making it does all the work that needs no logits, which a device need not wait for. That
    includes waiting for the grammars' masks.
    """

    def __init__(self, states: Sequence[SamplingState], positions: Sequence[int]) -> None:
        self._num_rows = len(states)
        self._rows = [row for row in range(len(states)) if may_decide(states[row], positions[row])]
        self._states = states = [states[row] for row in self._rows]
        self._positions = positions = [positions[row] for row in self._rows]
        is_raw = list(map(SamplingState.keeps_raw_logits, states, positions))
        self._edits = None if all(is_raw) else _LogitEdits(states, positions)
        # A greedy row is one whose top-p leaves only the first token.
        settings = [
            (1.0, 1, 0.0, -math.inf)
            if state.is_greedy
            else (state.params.temperature, state.top_k, state.params.top_p, state.min_score)
            for state in states
        ]
        self._settings = np.array(settings).reshape(-1, 4).T[:, :, None]
        self._is_raw = np.array(is_raw, bool)[:, None]
        self._num_top = {
            index: num_top
            for index, state in enumerate(states)
            if (num_top := state.params.logprobs)
        }
        keys = list(map(noise_key, (state.params.seed for state in states), positions))
        self._keys = np.array(keys, np.int32).view(np.uint32)[:, None]

    def choose(self, candidates: Candidates, *, as_batch: bool = False) -> list[int | None]:
        """Return each row's token, or None if its candidates do not decide it.

        With `as_batch`, a row is decided only if it would be beside any number of others.
        """
        chosen: list[int | None] = [None] * self._num_rows
        if not self._rows:
            return chosen
        candidates = candidates.take(self._rows)
        logits: NDArray[Any] = candidates.logits
        if self._edits is not None:
            # In float32, as `Sampler` does, or the two would break ties differently.
            logits = self._edits.apply(candidates.tokens, logits.astype(np.float32))
        tokens: list[int | None] = [None]
        if len(self._rows) <= MAX_SINGLE_ROWS and not as_batch:
            tokens = self._try_rows_singly(candidates, logits)
        if None in tokens:
            # Infinite logits, and bounds that overflow, lead to undecided rows at worst.
            with np.errstate(invalid="ignore", over="ignore"):
                tokens = self._choose_in_batch(candidates, logits.astype(np.float64, copy=False))
        for index, num_top in self._num_top.items():
            raw = candidates.logits[index]
            if np.count_nonzero(raw > raw.min()) < num_top:
                tokens[index] = None  # Its likeliest tokens may tie with others.
        for row, token in zip(self._rows, tokens, strict=True):
            chosen[row] = token
        return chosen

    def _try_rows_singly(self, candidates: Candidates, logits: NDArray[Any]) -> list[int | None]:
        tokens, raw, totals = (values.tolist() for values in candidates)
        edited = raw if self._edits is None else logits.tolist()
        chosen: list[int | None] = [None] * len(totals)
        for row, (state, position) in enumerate(zip(self._states, self._positions, strict=True)):
            if not math.isnan(totals[row]):
                max_total = totals[row] * (1 + TOTAL_TOLERANCE)
                chosen[row] = try_sample_from_top(
                    tokens[row], raw[row], edited[row], max_total, state, position
                )
        return chosen

    def _choose_in_batch(self, candidates: Candidates, logits: Floats) -> list[int | None]:
        """Return each decided row's token. `logits` are the candidates' after all edits."""
        temperature, top_k, top_p, min_score = self._settings
        floor = candidates.logits.min(axis=1, keepdims=True).astype(np.float64)
        order, logits = _rank(candidates.tokens, logits)
        is_known = logits > floor  # Of the other tokens, not even the order is known.
        rows = np.arange(len(logits))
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
            at_least, at_most = _count_others(candidates, floor)
            at_most = np.where(temperature <= 1, at_most, np.inf)
            at_most += (~is_known).sum(axis=1, keepdims=True)
            at_most = np.fmin(at_most, self._states[0].vocab_size)
            is_plain = self._is_raw & (temperature == 1) & (top_k == 0)
            is_plain &= (min_score == -np.inf) & np.isfinite(at_least)
            max_rest = np.where(is_closed, 0, at_most * np.exp(floor_score))
            min_rest = np.where(is_plain & ~is_closed, at_least * np.exp(floor_score), 0)

        scores = _trim(scores, is_known & (scores >= cutoff))
        mass = np.exp(scores).cumsum(axis=1)
        known_mass = mass[:, -1:]
        # Top-p keeps a token if those before it fall short. The first always stays.
        top_p = np.where(top_p < 1, top_p, np.inf)
        max_nucleus = top_p * (known_mass + max_rest)
        in_nucleus = scores > -np.inf
        in_nucleus[:, 1:] &= mass[:, :-1] < max_nucleus
        scores = _trim(scores, in_nucleus)
        tokens = candidates.tokens[rows[:, None], order[:, : scores.shape[1]]]
        noisy = scores + bits_to_gumbel(hash_tokens(tokens.astype(np.uint32), self._keys))
        winner = noisy.argmax(axis=1)

        # The narrowest nucleus must have the winner.
        min_nucleus = (top_p * (known_mass + min_rest))[:, 0]
        is_decided = is_known[:, 0] & ((winner == 0) | (mass[rows, winner - 1] < min_nucleus))
        is_decided &= ~np.isnan(candidates.totals)
        # Unless the widest ends among the candidates, another token may win by its noise.
        is_open = is_decided & ~(is_closed | (known_mass >= max_nucleus))[:, 0]
        for row in is_open.nonzero()[0].tolist():
            lead = noisy[row, winner[row]] - floor_score[row, 0]
            lucky = find_lucky_tokens(int(self._keys[row, 0]), lead, self._states[row].vocab_size)
            if lucky is None:
                is_decided[row] = False
            elif lucky:  # Those that have already competed cannot change the winner.
                competitors = tokens[row, scores[row] > -np.inf].tolist()
                is_decided[row] = set(lucky).issubset(competitors)
        pairs = zip(tokens[rows, winner].tolist(), is_decided.tolist(), strict=True)
        return [token if is_final else None for token, is_final in pairs]


def _trim(scores: Floats, is_kept: NDArray[np.bool_]) -> Floats:
    """Set the rest of each row to -inf, and drop the columns in which no row keeps a score."""
    width = max(1, int(is_kept.sum(axis=1).max()))
    return np.where(is_kept[:, :width], scores[:, :width], -np.inf)


def _rank(tokens: NDArray[np.int32], logits: Floats) -> tuple[NDArray[np.intp], Floats]:
    """Sort each row by descending logit, and ties by token id. Returns the order, too."""
    order = np.argsort(-logits, axis=1)
    ranked = logits.take(order + np.arange(0, logits.size, logits.shape[1])[:, None])
    # The exact sort takes several times as long. The order of masked tokens does not matter.
    has_ties = ((ranked[:, 1:] == ranked[:, :-1]) & (ranked[:, 1:] > -np.inf)).any(axis=1)
    if has_ties.any():
        order[has_ties] = np.lexsort((tokens[has_ties], -logits[has_ties]), axis=1)
    return order, ranked


def _count_others(candidates: Candidates, floor: Floats) -> tuple[Floats, Floats]:
    """Bound how many tokens at the floor would weigh as much as all that are no candidates.

    That is at temperature 1. At a lower one, they weigh less.
    """
    largest = candidates.logits.max(axis=1, keepdims=True)
    totals = candidates.totals[:, None].astype(np.float64)
    rest = totals - np.exp(candidates.logits - largest).sum(axis=1, keepdims=True)
    error = TOTAL_TOLERANCE * totals
    scale = np.exp(largest - floor)
    return np.maximum(rest - error, 0) * scale, (rest + error) * scale


def _read_mask(mask: Mask) -> NDArray[np.bool_]:
    try:
        return mask.allowed()
    except ConstraintError:
        return np.zeros(1, bool)  # The sampler meets the error again, and reports it.


class _LogitEdits:
    """The masks, bias and penalties of some rows. A *key* names a token of one of the rows."""

    def __init__(self, states: Sequence[SamplingState], positions: Sequence[int]) -> None:
        self._masks = [
            (row, _read_mask(state.mask))
            for row, state in enumerate(states)
            if state.mask is not None
        ]
        self._row_keys = np.arange(len(states)) << 32
        self._suppressed = self._to_keys(list(map(SamplingState.suppressed, states, positions)))
        self._biased = self._to_keys([state.bias_tokens for state in states])
        self._bias = np.concatenate([state.bias for state in states], dtype=np.float32)
        self._seen = self._to_keys([state.counts.tokens for state in states])
        self._penalties = np.concatenate([state.penalties() for state in states], dtype=np.float32)
        by_row = np.array([state.params.repetition_penalty for state in states], np.float32)
        self._repetition = by_row[self._seen >> 32]

    def _to_keys(self, tokens: list[Tokens]) -> Tokens:
        return np.concatenate(tokens) + self._row_keys.repeat(list(map(len, tokens)))

    def apply(self, tokens: NDArray[np.int32], logits: NDArray[np.float32]) -> NDArray[np.float32]:
        """Edit the candidates' `logits` in place, and return them."""
        for row, allowed in self._masks:
            logits[row, ~allowed.take(tokens[row], mode="clip")] = -np.inf
        if not (self._suppressed.size or self._biased.size or self._seen.size):
            return logits

        keys = (tokens + self._row_keys[:, None]).ravel()
        order = keys.argsort()
        keys = keys[order]
        flat = logits.reshape(-1)

        def find(wanted: Tokens) -> tuple[NDArray[np.intp], NDArray[np.bool_]]:
            """Return where in `flat` the `wanted` keys are, and which of them are candidates."""
            index = keys[:-1].searchsorted(wanted)
            is_found = keys[index] == wanted
            return order[index[is_found]], is_found

        if self._suppressed.size:
            flat[find(self._suppressed)[0]] = -np.inf
        if self._biased.size:
            index, is_found = find(self._biased)
            flat[index] += self._bias[is_found]
        if self._seen.size:
            index, is_found = find(self._seen)
            values, repetition = flat[index], self._repetition[is_found]
            values = np.where(values > 0, values / repetition, values * repetition)
            flat[index] = values - self._penalties[is_found]
        return logits
