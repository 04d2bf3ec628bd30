"""Defines sampling: a request's state, and a NumPy reference for `pxd.worker.sampling.sampler`.

Logits are processed in vLLM's order: the grammar's mask; suppressed tokens; logit bias; repetition
penalty (divides positive logits and multiplies the others, as in CTRL, Keskar et al. 2019; counts
prompt and output); presence and frequency penalty (subtracted, as OpenAI defines them; count only
the output). With a penalty window, all three count the last tokens of prompt and output instead, as
in llama.cpp.

Temperature 0 takes the argmax, the first of equals. Otherwise the logits are divided by the
temperature, and three filters follow. Min-p keeps tokens with at least `min_p` times the largest
probability. Top-k keeps the `top_k` likeliest, and ties for the last place. Top-p keeps the fewest
that have `top_p` of the remaining probability.

The token is then the argmax of the logits plus Gumbel noise (the Gumbel-max trick, Maddison et al.
2014). The noise depends only on the seed, the position and the token id. So a replay in another
batch or on another pipeline samples the same token, unless rounding changes which one is ahead.
"""

import hashlib
import math
import struct
from collections import Counter, deque
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from pxd.bounds import MAX_REASON
from pxd.request_options import Embed, History, Pooling, SamplingParams, Task, scored_tokens
from pxd.wire import MAX_VECTOR_BYTES, Failure

Floats = NDArray[np.float64]
Tokens = NDArray[np.int64]
Logits = NDArray[np.floating[Any]]

MIN_TEMPERATURE = 1e-5
"""Lower temperatures are greedy, as in vLLM: dividing by them could overflow."""

HASH_MULTIPLIERS = 0x9E3779B1, 0x85EBCA6B, 0xC2B2AE35
"""The golden ratio, and the two constants of MurmurHash3's finalizer."""
UNIFORM_SCALE = 2.0**-31 * (1 - 2.0**-24)
"""Maps 31 bits to [0, 1), so that even float32 never rounds up to 1."""


class TokenCounts:
    """Counts a request's tokens for the penalties. Ids beyond the vocabulary are left out.

    `tokens` are the distinct ids of prompt and output, and `counts` their frequencies in the output
    alone, both int64 ``(n,)``. With a `window`, both cover that many last tokens instead.
    """

    __slots__ = ("_recent", "counts", "tokens")

    def __init__(self, history: History, vocabulary: int, window: int = 0) -> None:
        self._recent = deque(history.prompt + history.output, window) if window else None
        seen = history.prompt + history.output if self._recent is None else self._recent
        tokens, indices = np.unique(np.array(seen, np.int64), return_inverse=True)
        first_counted = 0 if window else len(history.prompt)
        counts = np.bincount(indices[first_counted:], minlength=tokens.size)
        known = tokens < vocabulary
        self.tokens: Tokens = tokens[known]
        self.counts: Tokens = counts[known]

    def add(self, token: int) -> None:
        """Count one more token of the output."""
        indices = np.flatnonzero(self.tokens == token)
        if indices.size:
            self.counts[indices] += 1
        else:
            self.tokens = np.append(self.tokens, token)
            self.counts = np.append(self.counts, 1)
        if self._recent is not None:
            if len(self._recent) == self._recent.maxlen:
                # The oldest token leaves the window.
                self.counts[self.tokens == self._recent[0]] -= 1
                in_window = self.counts > 0
                self.tokens = self.tokens[in_window]
                self.counts = self.counts[in_window]
            self._recent.append(token)


class ConstraintError(Exception):
    """The request cannot get its next token or its vector, here or on any other pipeline."""

    def __init__(self, reason: str) -> None:
        self.failure = Failure.from_detail("constraint", reason)
        super().__init__(self.failure.message)


class GrammarFailed(ConstraintError):
    """The request's own grammar is at fault: it is too expensive, or leads nowhere."""

    def __init__(self, reason: str) -> None:
        message = f"the grammar cannot be followed: {reason}"[:MAX_REASON]
        super().__init__(message)
        self.failure = Failure("invalid-grammar", message)


class Pooler:
    """Pools the hidden states of a request's tokens into an embedding."""

    def __init__(self, pooling: Pooling) -> None:
        self._pooling = pooling
        self._pooled: Floats | None = None
        self._weights = 0.0

    def add(self, hidden: NDArray[np.floating[Any]], position: int) -> None:
        """Add the float hidden states ``(n, hidden)`` of the positions from `position` on."""
        values = hidden.astype(np.float64)
        before = self._pooled
        if self._pooling == "lasttoken":
            self._pooled = values[-1]
        elif self._pooling == "cls":
            self._pooled = values[0] if before is None else before
        elif self._pooling == "max":
            self._pooled = np.maximum(values.max(axis=0), -np.inf if before is None else before)
        else:
            weights = np.ones(len(hidden))
            if self._pooling == "weightedmean":
                weights = np.arange(position + 1, position + 1 + len(hidden), dtype=np.float64)
            self._pooled = weights @ values + (0 if before is None else before)
            self._weights += weights.sum()

    def vector(self) -> bytes:
        """Return the embedding as a `pxd.wire.Vector`. Raises `ConstraintError` if unusable."""
        if self._pooled is None:
            raise ConstraintError("this model's last engine cannot compute embeddings")
        power = 0.5 if self._pooling == "mean_sqrt_len_tokens" else 1.0
        # Only means have weights. The other poolings are divided by 1.
        vector = (self._pooled / (self._weights**power or 1.0)).astype("<f4")
        if not np.isfinite(vector).all():
            raise ConstraintError("the model's hidden states are not finite")
        if vector.nbytes > MAX_VECTOR_BYTES:
            raise ConstraintError(f"vectors of {vector.size} dimensions are too large for pxd")
        return vector.tobytes()


class Mask(Protocol):
    """Says which tokens a grammar allows next."""

    def allowed(self) -> NDArray[np.bool_]:
        """Return bool ``(vocab,)``, with at least one true. Raises `ConstraintError`."""

    def add(self, token: int) -> None:
        """Append a token to the output."""

    def prefetch(self) -> None:
        """Begin to compute the next result of `allowed`, without waiting for it."""


class SamplingState:
    """What the last stage keeps for one request. Token ids beyond the vocabulary are ignored."""

    def __init__(
        self,
        params: SamplingParams,
        vocab_size: int,
        history: History | None = None,
        mask: Mask | None = None,
        task: Task | None = None,
    ) -> None:
        self.params = params
        self.mask = mask
        self.vocab_size = vocab_size
        self.is_greedy = params.temperature < MIN_TEMPERATURE
        self.top_k = params.top_k if params.top_k < vocab_size else 0  # 0 turns it off
        self.min_score = math.log(params.min_p) if params.min_p else -math.inf
        bias: Counter[int] = Counter()
        for token, value in params.logit_bias:
            if token < vocab_size:
                bias.update({token: value})
        self.bias_tokens: Tokens = np.array(list(bias), np.int64)
        self.bias: Floats = np.array(list(bias.values()), np.float64)
        suppressed = [token for token in params.suppressed if token < vocab_size]
        self._suppressed: Tokens = np.array(suppressed, np.int64)
        counted = history if history is not None and params.has_penalties else History()
        self._counts = TokenCounts(counted, vocab_size, params.penalty_window)
        self._uncounted: list[int] = []
        self.pooler = Pooler(task.pooling) if isinstance(task, Embed) else None
        self._scored = scored_tokens(task) if task else ()
        raises_logits = (
            max(bias.values(), default=0) > 0
            or min(params.presence_penalty, params.frequency_penalty) < 0
            or params.repetition_penalty < 1
        )
        self.suits_candidates = not raises_logits and self.pooler is None
        """Whether the likeliest tokens usually suffice; see `worker/sampling/candidates.py`."""

    @property
    def counts(self) -> TokenCounts:
        """New tokens are counted only now, which can be while a device computes the next."""
        for token in self._uncounted:
            self._counts.add(token)
        self._uncounted.clear()
        return self._counts

    def prompt_token(self, position: int) -> int | None:
        """The token at `position` of a prompt that is being scored; None if it must be sampled."""
        # `_scored` begins at position 1: the first token has no logprob.
        return self._scored[position - 1] if 0 < position <= len(self._scored) else None

    def is_argmax(self, position: int) -> bool:
        """Whether the token at `position` is simply the argmax of the raw logits."""
        return self.is_greedy and self.keeps_raw_logits(position)

    def keeps_raw_logits(self, position: int) -> bool:
        """Whether no mask, penalty or bias changes the logits at `position`."""
        return not (
            self.mask is not None
            or self.params.has_penalties
            or self.bias.size
            or self.suppressed(position).size
        )

    def suppressed(self, position: int) -> Tokens:
        """The ids, int64 ``(n,)``, that must not be sampled at `position`."""
        return self._suppressed if position < self.params.min_length else self._suppressed[:0]

    def penalties(self) -> Floats:
        """The presence and frequency penalty of each of `counts.tokens`, float64 ``(n,)``."""
        counts = self.counts.counts
        params = self.params
        presence: Floats = params.presence_penalty * (counts > 0)
        return presence + params.frequency_penalty * counts

    def append(self, token: int) -> None:
        """Record a sampled token."""
        if self.params.has_penalties:
            self._uncounted.append(token)
        if self.mask is not None:
            self.mask.add(token)


def noise_key(seed: int, position: int) -> int:
    """Hash a seed and a position to the int32 from which a row's noise is computed."""
    digest = hashlib.blake2b(struct.pack("<QQ", seed, position), digest_size=4).digest()
    return int.from_bytes(digest, "little", signed=True)


def gumbel_noise(seed: int, position: int, vocab_size: int) -> Floats:
    """Return standard Gumbel noise for each token id, float64 ``(vocab,)``."""
    return bits_to_gumbel(noise_bits(seed, position, vocab_size))


def noise_bits(seed: int, position: int, vocab_size: int) -> NDArray[np.uint32]:
    """Hash each token id. The device and host samplers must get the same bits."""
    key = np.array(noise_key(seed, position), np.int32).view(np.uint32)
    return hash_tokens(np.arange(vocab_size, dtype=np.uint32), key)


def hash_tokens(tokens: NDArray[np.uint32], keys: NDArray[np.uint32]) -> NDArray[np.uint32]:
    """Turn `tokens` into their `noise_bits`, in place, given each row's `noise_key`."""
    first, second, third = HASH_MULTIPLIERS
    bits: NDArray[Any] = tokens
    bits *= first
    bits += keys
    bits ^= bits >> 16
    bits *= second
    bits ^= bits >> 13
    bits *= third
    return bits


def bits_to_gumbel(bits: NDArray[np.uint32]) -> Floats:
    """Turn `noise_bits` into noise, which is about -log(bits / 2**32) at most."""
    uniform = ((bits >> 1) + 0.5) * UNIFORM_SCALE
    # Unlikely tokens win by large noise. It comes from values near 0, where floats are dense.
    noise: Floats = -np.log(-np.log1p(-uniform))
    return noise


def sample(logits: Logits, state: SamplingState, position: int) -> int:
    """Sample the token at `position` from float `logits` ``(vocab,)``, and append it to `state`.

    This is the reference implementation, in float64. Logits may be -inf, but not all of them. If
    every token that the grammar allows is -inf, those tokens become equally likely. If suppression
    would leave no token, nothing is suppressed. Raises `ConstraintError` if the grammar fails.
    """
    params = state.params
    scores = logits.astype(np.float64)
    if state.mask is not None:
        allowed = state.mask.allowed()
        scores[~allowed] = -np.inf
        if scores.max() == -np.inf:
            scores[allowed] = 0
    unsuppressed = scores.copy()
    unsuppressed[state.suppressed(position)] = -np.inf
    if unsuppressed.max() > -np.inf:
        scores = unsuppressed
    scores[state.bias_tokens] += state.bias
    seen = scores[state.counts.tokens]
    repetition = params.repetition_penalty
    seen = np.where(seen > 0, seen / repetition, seen * repetition)
    scores[state.counts.tokens] = seen - state.penalties()
    if not state.is_greedy:
        scores = _filter((scores - scores.max()) / params.temperature, state)
        scores += gumbel_noise(params.seed, position, scores.size)
    token = int(np.argmax(scores))
    state.append(token)
    return token


def _filter(scores: Floats, state: SamplingState) -> Floats:
    """Apply min-p, top-k and top-p to `scores` ``(vocab,)``, whose maximum is 0."""
    order = np.argsort(-scores, kind="stable")
    if state.params.min_p:
        scores[scores < math.log(state.params.min_p)] = -np.inf
    if state.top_k:
        scores[scores < scores[order[state.top_k - 1]]] = -np.inf
    if state.params.top_p < 1:
        cumulative = np.cumsum(np.exp(scores[order]))
        # A token stays if those before it do not reach top_p. The first always stays.
        beyond_top_p = cumulative[:-1] >= state.params.top_p * cumulative[-1]
        scores[order[1:][beyond_top_p]] = -np.inf
    return scores
