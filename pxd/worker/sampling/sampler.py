"""Samples the tokens of a batch on the device, for all backends.

`pxd.scheduler.sampling` defines what is computed, and has the reference implementation. Here,
arrays of logits stay on their device, and the vocabulary is never sorted. `Sampler.start` queues
the work without waiting, and `Sampler.finish` waits for the device once. Only log probabilities,
and the rare rows that a first attempt leaves undecided, need further waits.

A token is the argmax of the processed logits (`scores`) plus Gumbel noise. To avoid sorting, top-k
and top-p first look at only a few candidates. If those cannot decide a row's token, the row is
flagged, and `finish` retries it in a loop that synchronizes with the device.

That takes dozens of kernels for every few rows. So `Sampler.sample` has the device only narrow a
large batch to its likeliest tokens, and decides most rows from those; see `candidates.py`.
llama.cpp has no array library, so it narrows every batch on a card, and copies the logits of other
rows to the host; see `host_sampling.py`.

Invariants (`tests/worker/sampling/test_sampler.py`, which compares with the reference):
- Noise depends only on seed, position and token id. So neither a retry nor the other rows of a
  batch change a row's token.
- `start` never reads from the device, and only `finish` advances a request's state.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.executors.protocol import (
    DEFAULT_SCRATCH_BYTES,
    SampleResult,
    TokenWithLogprobs,
    get_token_id,
)
from pxd.executors.step_errors import NotFinite
from pxd.request_options import MIN_LOGPROB
from pxd.scheduler.sampling import (
    HASH_MULTIPLIERS,
    UNIFORM_SCALE,
    ConstraintError,
    SamplingState,
    noise_key,
)
from pxd.wire import Logprobs, NewRequest
from pxd.worker.sampling.array_ops import Array, ArrayOps
from pxd.worker.sampling.candidates import (
    MIN_VOCAB_SIZE,
    NUM_CANDIDATES,
    CandidateChooser,
    Candidates,
    DeviceLogits,
    may_decide,
)
from pxd.worker.sampling.host_sampling import try_sample_on_host
from pxd.worker.sampling.numpy_ops import mask_scores
from pxd.worker.sampling.structured_output import GrammarMasks

TIE_MARGIN = 64
"""How many extra candidates a top-k takes. Ties for the last place are common in bfloat16."""
CPU_BATCH_LOGITS = 1 << 18
"""How many logits a CPU processes at once, so that intermediate results stay in its cache."""
GPU_TOP_P_CANDIDATES = 4
"""How many tokens of a whole vocabulary a GPU tests against top-p at once. All of them fail with
a probability of at most (1 - top_p) ** 4. A CPU tests one."""
SCRATCH_PER_LOGIT = 64
"""The bytes of all intermediate results for one logit."""
NARROWING_FACTOR = 4
"""Finding candidates takes only this part of that memory."""


class _Row(NamedTuple):
    """A row of logits, and the position of the token to sample from it."""

    number: int  # its index in the logits
    state: SamplingState
    position: int
    allowed: NDArray[np.bool_] | None  # the grammar's mask, (vocab,); None without a grammar


class _LogprobRow(NamedTuple):
    """A row of logits whose request asks for log probabilities."""

    number: int  # its index in the logits
    token: int
    num_top: int  # how many of the likeliest tokens to report


class _SampledBatch(NamedTuple):
    """The tokens sampled for some rows, still on the device."""

    rows: Sequence[_Row]
    tokens: Array  # ids (rows, 1)
    retry_flags: tuple[Array, ...] = ()  # bool (rows, 1) each; true for rows to resample


@dataclass
class PendingSamples:
    """What `Sampler.start` has queued on the device."""

    logits: Array
    states: Sequence[SamplingState]
    request_ids: Sequence[int]
    max_logits: Array  # each row's largest logit, (rows, 1), to detect NaN and infinity
    precomputed: dict[int, SampleResult] = field(default_factory=dict)
    """The results that need no device: embeddings, scored prompt tokens and errors."""
    greedy: Array | None = None  # each row's argmax, (rows, 1), if any row needs only that
    batches: list[_SampledBatch] = field(default_factory=list)

    @property
    def arrays(self) -> list[Array]:
        """The arrays that `Sampler.finish` reads, in order. A lazy library may start on them."""
        arrays = [self.max_logits]
        if self.greedy is not None:
            arrays.append(self.greedy)
        for batch in self.batches:
            arrays += [batch.tokens, *batch.retry_flags]
        return arrays


class Sampler:
    """Turns logits into tokens on the last stage of the model in `model_path`."""

    def __init__(
        self,
        ops: ArrayOps,
        model_path: Path,
        vocab_size: int,
        scratch_bytes: int = DEFAULT_SCRATCH_BYTES,
        *,
        finds_candidates: bool = True,
    ) -> None:
        """Without `finds_candidates`, arrays of logits are always sampled in full."""
        self._ops = ops
        self._finds_candidates = finds_candidates and vocab_size >= MIN_VOCAB_SIZE
        self._vocab_size = vocab_size
        max_logits = CPU_BATCH_LOGITS if ops.on_cpu else scratch_bytes // SCRATCH_PER_LOGIT
        self._max_batch_rows = max(max_logits // vocab_size, 1)
        self._masks = GrammarMasks(model_path, vocab_size)

    def open(self, new_request: NewRequest) -> SamplingState:
        """Return the state that the caller keeps for a request, and passes to `sample`."""
        mask = self._masks.open(new_request) if new_request.sampling.grammar else None
        return SamplingState(
            new_request.sampling, self._vocab_size, new_request.history, mask, new_request.task
        )

    def sample(
        self,
        logits: Array,
        states: Sequence[SamplingState],
        positions: Sequence[int],
        request_ids: Sequence[int],
        chooser: CandidateChooser | None = None,
    ) -> list[SampleResult]:
        """Return a result for each row of `logits` ``(rows, vocab)``, in the model's dtype.

        The other arguments have one entry per row; `positions` are those of the new tokens. A
        request with penalties or a grammar has at most one row to sample, and its state advances.
        Logits may be -inf. Raises `NotFinite` for rows with NaN or +inf, or with nothing but -inf.
        The caller may have made a `chooser` for these rows while it waited for `DeviceLogits`.
        """
        rows = range(len(states))
        return self._sample_rows(logits, rows, states, positions, request_ids, chooser)

    def _sample_rows(
        self,
        logits: Array | DeviceLogits,
        rows: Sequence[int],
        states: Sequence[SamplingState],
        positions: Sequence[int],
        request_ids: Sequence[int],
        chooser: CandidateChooser | None = None,
    ) -> list[SampleResult]:
        """Sample the ascending `rows`. The other arguments have entries for all rows."""
        decided = self._decide_by_candidates(logits, rows, states, positions, chooser)
        results: dict[int, SampleResult] = dict(decided)
        if rest := [row for row in rows if row not in decided]:
            is_narrowed = isinstance(logits, DeviceLogits)
            pending = self.start(
                logits.read_rows(rest) if is_narrowed else self._take_rows(logits, rest),
                [states[row] for row in rest],
                [positions[row] for row in rest],
                [request_ids[row] for row in rest],
            )
            results.update(zip(rest, self.finish(pending), strict=True))
        for row, result in decided.items():
            states[row].append(result if isinstance(result, int) else result.token)
        return [results[row] for row in rows]

    def _decide_by_candidates(
        self,
        logits: Array | DeviceLogits,
        rows: Sequence[int],
        states: Sequence[SamplingState],
        positions: Sequence[int],
        chooser: CandidateChooser | None,
    ) -> dict[int, int | TokenWithLogprobs]:
        """Return the results of those `rows` that their candidates decide."""
        if isinstance(logits, DeviceLogits):
            candidates = logits.candidates.take(rows)
        else:
            rows = [
                row
                for row in rows
                if may_decide(states[row], positions[row])
                and not states[row].is_argmax(positions[row])
            ]
            if len(rows) <= self._max_batch_rows or not self._finds_candidates:
                return {}
            candidates = self._find_candidates(logits, rows, states)
            chooser = None
        if chooser is None:
            chooser = CandidateChooser(
                [states[row] for row in rows], [positions[row] for row in rows]
            )
        results: dict[int, int | TokenWithLogprobs] = {}
        for index, (row, token) in enumerate(zip(rows, chooser.choose(candidates), strict=True)):
            if token is None:
                continue
            results[row] = token
            if (num_top := states[row].params.logprobs) is not None:
                logprobs = candidates.compute_logprobs(index, token, num_top)
                results[row] = TokenWithLogprobs(token, logprobs)
        return results

    def _find_candidates(
        self, logits: Array, rows: list[int], states: Sequence[SamplingState]
    ) -> Candidates:
        """Narrow `rows` on the device, and wait for it once."""
        ops = self._ops
        arrays = []
        for chunk in self._split_rows(rows, NARROWING_FACTOR):
            scores = self._take_rows_as_float32(logits, chunk)
            values, tokens = ops.topk(scores, NUM_CANDIDATES)
            largest = ops.max(scores)
            if any(_needs_total(states[row]) for row in chunk):
                totals = ops.sum(ops.exp(scores - largest))
            else:
                totals = largest - largest + math.inf  # NaN, unless the largest is finite
            arrays += [tokens, values, totals.reshape(-1)]
        on_host = ops.to_numpy(*arrays)
        return Candidates(*(np.concatenate(on_host[field::3]) for field in range(3)))

    def find_undecided(
        self,
        candidates: Candidates,
        states: Sequence[SamplingState],
        positions: Sequence[int],
        first: int,
    ) -> list[int]:
        """Return the rows of `candidates` for which `sample` or `verify` may read all logits.

        They are a step's rows from `first` on, and `states` and `positions` are the whole step's.
        """
        own = slice(first, first + len(candidates.totals))
        tokens = CandidateChooser(states[own], positions[own]).choose(candidates, as_batch=True)
        # What a later row of a request needs depends on the tokens of its earlier rows.
        num_rows = Counter(state for state in states if state.params.needs_history)
        pairs = enumerate(zip(tokens, states[own], strict=True))
        return [row for row, (token, state) in pairs if token is None or num_rows[state] > 1]

    def verify(
        self,
        logits: Array,
        states: Sequence[SamplingState],
        positions: Sequence[int],
        request_ids: Sequence[int],
        draft_tokens: Sequence[int | None],
        chooser: CandidateChooser | None = None,
    ) -> list[SampleResult | None]:
        """Sample like `sample`, but possibly skip rows after a rejected draft token, giving None.

        `draft_tokens` has the draft token that each row follows, or None. With penalties or a
        grammar, such a row waits for the one before it, so that only accepted tokens advance the
        state. On a CPU, waiting also saves the work of rejected rows.
        """
        depends_on_previous = []
        on_cpu = self._ops.on_cpu and not isinstance(logits, DeviceLogits)
        for token, state in zip(draft_tokens, states, strict=True):
            is_costly = on_cpu and not state.is_greedy
            depends_on_previous.append(
                token is not None and (state.params.needs_history or is_costly)
            )
        results: list[SampleResult | None] = [None] * len(states)
        rows = [row for row in range(len(states)) if not depends_on_previous[row]]
        while rows:
            # On a CPU, a single row is not copied, and takes half as long.
            batches = [[row] for row in rows] if on_cpu else [rows]
            for batch in batches:
                own = chooser if len(batch) == len(states) else None
                sampled = self._sample_rows(logits, batch, states, positions, request_ids, own)
                for row, result in zip(batch, sampled, strict=True):
                    results[row] = result
            # Go on with each waiting row whose draft token has just been accepted.
            following = (
                row + 1 for row in rows if row + 1 < len(states) and depends_on_previous[row + 1]
            )
            rows = [row for row in following if draft_tokens[row] == get_token_id(results[row - 1])]
        return results

    def start(
        self,
        logits: Array,
        states: Sequence[SamplingState],
        positions: Sequence[int],
        request_ids: Sequence[int],
    ) -> PendingSamples:
        """Queue the work of `sample`, without waiting for the device or changing any state.

        A request with penalties or a grammar must be finished before it is started again.
        """
        ops = self._ops
        pending = PendingSamples(logits, states, request_ids, ops.float32(ops.max(logits)))
        # Greedy rows and top-k rows get batches of their own: both are much cheaper than the rest.
        groups: dict[tuple[bool, bool], list[_Row]] = {}
        for number, (state, position) in enumerate(zip(states, positions, strict=True)):
            try:
                if state.pooler is not None:
                    pending.precomputed[number] = state.pooler.vector()
                elif (token := state.prompt_token(position)) is not None:
                    pending.precomputed[number] = token
                elif not state.is_argmax(position):
                    allowed = state.mask.allowed() if state.mask is not None else None
                    group = groups.setdefault((state.is_greedy, state.top_k > 0), [])
                    group.append(_Row(number, state, position, allowed))
            except ConstraintError as error:
                pending.precomputed[number] = error
        num_grouped = sum(map(len, groups.values()))
        if len(pending.precomputed) + num_grouped < len(states):
            # The remaining rows need only the argmax of their raw logits.
            pending.greedy = ops.greedy(logits)
        for group in groups.values():
            pending.batches += [
                self._sample_batch(logits, rows, sync=False) for rows in self._split_rows(group)
            ]
        return pending

    def device_tokens(self, pending: PendingSamples) -> Array:
        """Return the sampled ids, int32 ``(rows, 1)``, on the device and without waiting.

        They are provisional: `finish` may replace the token of a row with top-k or top-p, and of
        one that is not sampled. The caller must compare them with its results.
        """
        ops = self._ops
        count = len(pending.states)
        if pending.batches and len(pending.batches[0].rows) == count:
            # One batch has all rows, in order.
            return ops.int32(pending.batches[0].tokens)
        tokens = ops.int32(ops.greedy(pending.logits) if pending.greedy is None else pending.greedy)
        for batch in pending.batches:
            numbers = np.array([row.number for row in batch.rows], np.int32)
            tokens[ops.asarray(numbers)] = ops.int32(batch.tokens)
        return tokens

    def finish(self, pending: PendingSamples) -> list[SampleResult]:
        """Wait for the work that `start` queued. The results and errors are those of `sample`."""
        states = pending.states
        by_row = self._read_sampled_tokens(pending)
        by_row |= pending.precomputed
        results = [by_row[number] for number in range(len(states))]

        logprob_rows = []
        for number, (state, result) in enumerate(zip(states, results, strict=True)):
            if isinstance(result, int) and state.params.logprobs is not None:
                logprob_rows.append(_LogprobRow(number, result, state.params.logprobs))
        for chunk in self._split_rows(logprob_rows):
            self._add_logprobs(pending.logits, chunk, results)
        return results

    def _read_sampled_tokens(self, pending: PendingSamples) -> dict[int, SampleResult]:
        """Copy each row's token to the host, retry flagged rows, and advance their states."""
        # Each `next(arrays)` below must follow the order of `PendingSamples.arrays`.
        arrays = iter(self._ops.to_numpy(*pending.arrays))
        peaks = zip(pending.request_ids, next(arrays).tolist(), strict=True)
        non_finite_requests = {
            request_id for request_id, [peak] in peaks if not math.isfinite(peak)
        }
        if non_finite_requests:
            raise NotFinite("the logits", tuple(sorted(non_finite_requests)))

        # Start with the argmax of every row. Rows that were sampled then replace theirs.
        by_row: dict[int, SampleResult] = {}
        if pending.greedy is not None:
            by_row.update(enumerate(next(arrays)[:, 0].tolist()))
        for batch in pending.batches:
            tokens = next(arrays)[:, 0].copy()
            flags = [next(arrays) for _ in batch.retry_flags]
            if any(flag.any() for flag in flags):
                flagged = np.flatnonzero(np.any(flags, axis=0))
                rows = [batch.rows[int(index)] for index in flagged]
                resampled = self._sample_batch(pending.logits, rows, sync=True)
                tokens[flagged] = self._ops.to_numpy(resampled.tokens)[0][:, 0]
            for row, token in zip(batch.rows, tokens.tolist(), strict=True):
                by_row[row.number] = token
                row.state.append(token)
        return by_row

    def _split_rows[RowT](self, rows: list[RowT], factor: int = 1) -> list[list[RowT]]:
        size = factor * self._max_batch_rows
        return [rows[start : start + size] for start in range(0, len(rows), size)]

    def _sample_batch(self, logits: Array, rows: Sequence[_Row], sync: bool) -> _SampledBatch:
        """Sample a token for each of `rows`. With `sync`, read the device until all are settled."""
        scores = self._take_rows_as_float32(logits, [row.number for row in rows])
        scores = self._apply_penalties(self._apply_masks(scores, rows), rows)
        # `start` has grouped the rows: all or none are greedy, and all or none have top-k.
        if rows[0].state.is_greedy:
            return _SampledBatch(rows, self._ops.argmax(scores))
        # Logits on the host have a shortcut, which gives None where it does not apply.
        if isinstance(scores, np.ndarray):
            tokens = [
                try_sample_on_host(scores[index], row.state, row.position)
                for index, row in enumerate(rows)
            ]
            if None not in tokens:
                return _SampledBatch(rows, np.array(tokens).reshape(-1, 1))
        return self._sample_gumbel_max(scores, rows, sync)

    def _apply_masks(self, scores: Array, rows: Sequence[_Row]) -> Array:
        """Set forbidden and suppressed tokens to -inf in `scores`, float32 ``(rows, vocab)``."""
        ops = self._ops
        if any(row.allowed is not None for row in rows):
            everything = np.ones(self._vocab_size, bool)
            masks = [everything if row.allowed is None else row.allowed for row in rows]
            allowed = ops.asarray(np.stack(masks))
            on_host = isinstance(scores, np.ndarray)
            scores = (
                mask_scores(scores, allowed) if on_host else ops.where(allowed, scores, -math.inf)
            )
            # If all allowed tokens are -inf, make them equally likely. Only the host can ask first.
            is_empty = ops.max(scores) == -math.inf
            if not on_host or is_empty.any():
                scores = ops.where(allowed & is_empty, 0.0, scores)
        suppressed = [row.state.suppressed(row.position) for row in rows]
        if any(tokens.size for tokens in suppressed):
            mask = np.zeros((len(rows), self._vocab_size), bool)
            for number, tokens in enumerate(suppressed):
                mask[number, tokens] = True
            unsuppressed = ops.where(ops.asarray(mask), -math.inf, scores)
            # Suppress nothing in a row where that would leave no token.
            scores = ops.where(ops.max(unsuppressed) == -math.inf, scores, unsuppressed)
        return scores

    def _apply_penalties(self, scores: Array, rows: Sequence[_Row]) -> Array:
        """Apply logit bias and penalties to `scores`, float32 ``(rows, vocab)``."""
        ops = self._ops
        states = [row.state for row in rows]
        if not any(state.bias_tokens.size or state.counts.tokens.size for state in states):
            return scores
        flat = scores.reshape(-1) + 0  # A copy: `scores` may be the logits themselves.
        if any(state.bias_tokens.size for state in states):
            index = self._flat_index([state.bias_tokens for state in states])
            flat[index] = flat[index] + self._concat([state.bias for state in states])
        seen = [state.counts.tokens for state in states]
        if any(tokens.size for tokens in seen):
            index = self._flat_index(seen)
            repetition = self._concat(
                [
                    np.full(state.counts.tokens.size, state.params.repetition_penalty)
                    for state in states
                ]
            )
            values = flat[index]
            values = ops.where(values > 0, values / repetition, values * repetition)
            flat[index] = values - self._concat([state.penalties() for state in states])
        return flat.reshape(scores.shape)

    def _sample_gumbel_max(self, scores: Array, rows: Sequence[_Row], sync: bool) -> _SampledBatch:
        """Sample from `scores`, float32 ``(rows, vocab)``."""
        ops = self._ops
        params = [row.state.params for row in rows]
        retry_flags = []
        has_top_k = rows[0].state.top_k > 0
        # `tokens` has the token id of each column of `scores`.
        if has_top_k:
            scores, tokens, may_miss_ties = self._apply_top_k(
                scores, [row.state.top_k for row in rows], sync
            )
            retry_flags.append(may_miss_ties)
        else:
            tokens = ops.arange(self._vocab_size).reshape(1, -1)
        scores = (scores - ops.max(scores)) / self._to_scalar_or_column(
            [p.temperature for p in params]
        )
        if any(p.min_p for p in params):
            limits = [row.state.min_score for row in rows]
            scores = ops.where(scores < self._to_scalar_or_column(limits), -math.inf, scores)
        keys = [noise_key(row.state.params.seed, row.position) for row in rows]
        noisy = scores + gumbel_noise(ops, tokens, self._to_scalar_or_column(keys, np.int32))
        if any(p.top_p < 1 for p in params):
            # Rows without top-p get infinity, so that rounding cannot reject any of their tokens.
            top_p = self._to_scalar_or_column(
                [p.top_p if p.top_p < 1 else math.inf for p in params]
            )
            winner, rejected = self._sample_top_p(
                scores, noisy, tokens if has_top_k else None, top_p, sync
            )
            retry_flags.append(rejected)
        else:
            winner = ops.argmax(noisy)
        return _SampledBatch(
            rows, ops.gather(tokens, winner) if has_top_k else winner, tuple(retry_flags)
        )

    def _apply_top_k(
        self, scores: Array, top_k: Sequence[int], sync: bool
    ) -> tuple[Array, Array, Array]:
        """Narrow `scores` ``(rows, vocab)`` to candidates ``(rows, n)``.

        Returns their scores, their token ids, and bool ``(rows, 1)``: whether ties for the last
        place may have been left out. Candidates beyond a row's `top_k` and its ties get -inf.
        """
        ops = self._ops
        width = max(top_k) + TIE_MARGIN
        while True:
            values, tokens = ops.topk(scores, min(width, self._vocab_size))
            if len(set(top_k)) == 1:
                kth = values[:, top_k[0] - 1 : top_k[0]]
            else:
                kth = ops.gather(values, self._to_column([k - 1 for k in top_k], np.int32))
            # No tie is missing if all tokens are candidates, and ties at -inf do not matter.
            tie_threshold = math.inf if width >= self._vocab_size else -math.inf
            may_miss_ties = (values[:, -1:] == kth) & (kth > tie_threshold)
            if not sync or not ops.to_numpy(may_miss_ties)[0].any():
                return ops.where(values < kth, -math.inf, values), tokens, may_miss_ties
            width *= 8  # Try again with more candidates.

    def _sample_top_p(
        self, scores: Array, noisy: Array, tokens: Array | None, top_p: Array | float, sync: bool
    ) -> tuple[Array, Array]:
        """Find the argmax of `noisy` within the nucleus of `scores`, both float32 ``(rows, n)``.

        This is rejection sampling as in FlashInfer (https://flashinfer.ai/2025/03/10/sampling.html):
        the best tokens of `noisy` are candidates, and one is rejected if likelier tokens already
        reach `top_p`. `tokens` are the ids of the columns, if those are not the whole vocabulary.

        Returns the columns ``(rows, 1)``, and bool ``(rows, 1)``: whether all were rejected.
        """
        ops = self._ops
        num_rows, width = scores.shape
        per_vocabulary = 1 if ops.on_cpu else GPU_TOP_P_CANDIDATES
        # Narrower rows can test more candidates in the same memory.
        num_candidates = min(width, per_vocabulary * self._vocab_size // width)
        ids = ops.arange(width).reshape(1, 1, -1) if tokens is None else tokens[:, None]
        weights = ops.exp(scores)
        all_scores = scores[:, None]
        total = ops.sum(weights)
        while True:
            candidates = (
                ops.argmax(noisy) if num_candidates == 1 else ops.topk(noisy, num_candidates)[1]
            )
            score = ops.gather(scores, candidates)[:, :, None]
            token = (candidates if tokens is None else ops.gather(tokens, candidates))[:, :, None]
            # (rows, candidates, n). Of tied tokens, the lower id counts as likelier.
            likelier = (all_scores > score) | ((all_scores == score) & (ids < token))
            likelier_mass = ops.sum((weights[:, None] * likelier).reshape(-1, width))
            share = likelier_mass.reshape(num_rows, num_candidates) / total
            outside = (share >= top_p) & (share > 0)  # The likeliest token always stays.
            accepted = ops.where(outside, -math.inf, ops.gather(noisy, candidates))
            rejected = ops.max(accepted) == -math.inf
            if not sync or not ops.to_numpy(rejected)[0].any():
                return ops.gather(candidates, ops.argmax(accepted)), rejected
            # All that is less likely than a rejected token is outside the nucleus, too. The others
            # compete again with the same noise: those likelier than the best candidate, number 0.
            noisy = ops.where(rejected & ~likelier[:, 0], -math.inf, noisy)

    def _add_logprobs(
        self, logits: Array, rows: Sequence[_LogprobRow], results: list[SampleResult]
    ) -> None:
        """Replace the tokens of `rows` in `results` with `TokenWithLogprobs`."""
        ops = self._ops
        scores = self._take_rows_as_float32(logits, [row.number for row in rows])
        scores = scores - ops.max(scores)
        scores = scores - ops.log(ops.sum(ops.exp(scores)))
        # The first stage refuses a prompt token beyond the vocabulary, but perhaps a step later.
        # Until then, the modulo keeps the gather within bounds.
        chosen = self._to_column([row.token % self._vocab_size for row in rows], np.int32)
        width = min(max(row.num_top for row in rows) + TIE_MARGIN, self._vocab_size)
        chosen_scores, top_scores, top_tokens = ops.to_numpy(
            ops.gather(scores, chosen), *ops.topk(scores, width)
        )
        for index, row in enumerate(rows):
            # By descending logprob, and ties by token id.
            order = np.lexsort((top_tokens[index], -top_scores[index]))[: row.num_top]
            logprobs = np.maximum(top_scores[index, order], MIN_LOGPROB).tolist()
            likeliest = tuple(zip(top_tokens[index, order].tolist(), logprobs, strict=True))
            logprob = max(float(chosen_scores[index, 0]), MIN_LOGPROB)
            results[row.number] = TokenWithLogprobs(row.token, Logprobs(logprob, likeliest))

    def _take_rows_as_float32(self, logits: Array, rows: Sequence[int]) -> Array:
        """Return the ascending `rows` of `logits`, as float32 ``(len(rows), vocab)``."""
        return self._ops.float32(self._take_rows(logits, rows))

    def _take_rows(self, logits: Array, rows: Sequence[int]) -> Array:
        """Return the ascending `rows` of `logits`. Consecutive ones are sliced, without a copy."""
        if rows[-1] - rows[0] == len(rows) - 1:
            return logits[rows[0] : rows[-1] + 1]
        return logits[self._ops.asarray(np.array(rows, np.int32))]

    def _to_scalar_or_column(
        self, values: Sequence[float], dtype: type = np.float32
    ) -> Array | float:
        """As `_to_column`, but a value that all rows share stays a scalar, which needs no copy."""
        if len(set(values)) == 1:
            return np.array(values[0], dtype).item()
        return self._to_column(values, dtype)

    def _to_column(self, values: Sequence[float], dtype: type = np.float32) -> Array:
        """One value per row, as ``(rows, 1)`` on the device."""
        return self._ops.asarray(np.array(values, dtype).reshape(-1, 1))

    def _concat(self, values: Sequence[NDArray[Any]]) -> Array:
        return self._ops.asarray(np.concatenate(values).astype(np.float32))

    def _flat_index(self, tokens: Sequence[NDArray[np.int64]]) -> Array:
        """Where each row's token ids are in the flattened scores."""
        index = [ids + row * self._vocab_size for row, ids in enumerate(tokens)]
        return self._ops.asarray(np.concatenate(index).astype(np.int32))


def _needs_total(state: SamplingState) -> bool:
    """Whether a row's result depends on the mass of the whole vocabulary."""
    params = state.params
    has_only_top_p = params.top_p < 1 and not (state.is_greedy or state.top_k or params.min_p)
    return has_only_top_p or params.logprobs is not None


def gumbel_noise(ops: ArrayOps, tokens: Array, keys: Array) -> Array:
    """Compute `pxd.scheduler.sampling.gumbel_noise` in float32, as ``(rows, n)``.

    `tokens` is int32 ``(rows, n)`` or ``(1, n)``, and `keys` int32 ``(rows, 1)`` or one int.
    PyTorch has no arithmetic in uint32, so the sign bits that a shift brings in are masked.
    """
    first, second, third = np.array(HASH_MULTIPLIERS, np.uint32).view(np.int32).tolist()
    bits = tokens * first + keys
    bits = (bits ^ ((bits >> 16) & 0xFFFF)) * second
    bits = (bits ^ ((bits >> 13) & 0x7FFFF)) * third
    uniform = (ops.float32((bits >> 1) & 0x7FFFFFFF) + 0.5) * UNIFORM_SCALE
    return -ops.log(-ops.log1p(-uniform))
