"""Samples tokens from logits with counter-based random numbers.

A token's random number depends only on its request's seed and its position, and every row is
computed separately in float64. So a replay on another pipeline or in another batch draws the same
token from the same logits.

Logits are changed in vLLM's order: tokens that a `Mask` forbids; barred tokens; logit bias;
repetition penalty (positive logits are divided by it, others multiplied, as in CTRL, Keskar et al.
2019, and Hugging Face's transformers; prompt and answer); presence and frequency penalty
(subtracted, as OpenAI defines them; answer only). With a penalty window, all three count the last
tokens of prompt and answer instead, as in llama.cpp.

Temperature 0 takes the greatest logit, the first of equals. Otherwise the logits are divided by the
temperature, and three filters follow: tokens need at least `min_p` times the greatest probability;
the `top_k` likeliest stay, with any ties for the last place; then the fewest stay that have `top_p`
of the remaining probability.
"""

from collections import deque
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from pxd.wire import (
    MAX_REASON,
    MAX_VECTOR_BYTES,
    MIN_LOGPROB,
    Embed,
    Failure,
    History,
    Logprobs,
    Pooling,
    SamplingParams,
    Task,
    scored_tokens,
)

Floats = NDArray[np.float64]
Tokens = NDArray[np.int64]
Logits = NDArray[np.floating[Any]]

_MARGIN = 1e-9
"""Larger than the rounding error of a logarithm."""


class TokenCounts:
    """Distinct `tokens` of prompt and answer, and `counts` of each in the answer alone. With a
    `window`, both are of that many last tokens, wherever the answer begins.

    Ids beyond the vocabulary can never be drawn, so they are left out.
    """

    __slots__ = ("_recent", "counts", "tokens")

    def __init__(self, history: History, vocabulary: int, window: int = 0) -> None:
        self._recent = deque(history.prompt + history.output, window) if window else None
        seen = history.prompt + history.output if self._recent is None else self._recent
        tokens, indices = np.unique(np.array(seen, np.int64), return_inverse=True)
        counts = np.bincount(indices[0 if window else len(history.prompt) :], minlength=tokens.size)
        known = tokens < vocabulary
        self.tokens: Tokens = tokens[known]
        self.counts: Tokens = counts[known]

    def add(self, token: int) -> None:
        """Count one more token of the answer."""
        found = np.flatnonzero(self.tokens == token)
        if found.size:
            self.counts[found] += 1
        else:
            self.tokens = np.append(self.tokens, token)
            self.counts = np.append(self.counts, 1)
        if self._recent is not None:
            if len(self._recent) == self._recent.maxlen:
                self.counts[self.tokens == self._recent[0]] -= 1
                self.tokens, self.counts = (
                    self.tokens[self.counts > 0],
                    self.counts[self.counts > 0],
                )
            self._recent.append(token)


class ConstraintError(Exception):
    """No token of a constrained answer can be drawn, wherever it is tried."""

    def __init__(self, reason: str) -> None:
        self.failure = Failure.of("constraint", reason)
        super().__init__(self.failure.message)


class GrammarFailed(ConstraintError):
    """The request's own grammar is at fault: it is too expensive, or leads nowhere."""

    def __init__(self, reason: str) -> None:
        message = f"the grammar cannot be followed: {reason}"[:MAX_REASON]
        super().__init__(message)
        self.failure = Failure("invalid-grammar", message)


class Pool:
    """Turns the hidden states of a request's tokens into one vector."""

    def __init__(self, pooling: Pooling) -> None:
        self._pooling = pooling
        self._sum: Floats | None = None
        self._weights = 0.0

    def add(self, hidden: NDArray[np.floating[Any]], position: int) -> None:
        """Take the hidden states ``(n, hidden)`` of the positions from `position` on."""
        weights = np.ones(len(hidden))
        if self._pooling == "weightedmean":
            weights = np.arange(position + 1, position + 1 + len(hidden), dtype=np.float64)
        if self._pooling == "lasttoken" or self._sum is None:
            self._sum, self._weights = np.zeros(hidden.shape[1]), 0.0
        if self._pooling == "lasttoken":
            hidden, weights = hidden[-1:], weights[-1:]
        self._sum += weights @ hidden.astype(np.float64)
        self._weights += weights.sum()

    def vector(self) -> bytes:
        """The result, as `pxd.wire.Vector`. Raises `ConstraintError`."""
        if self._sum is None:
            raise ConstraintError("this model's last executor cannot compute embeddings")
        vector = (self._sum / self._weights).astype("<f4")
        if not np.isfinite(vector).all():
            raise ConstraintError("the model's hidden states are not finite")
        if vector.nbytes > MAX_VECTOR_BYTES:
            raise ConstraintError(f"vectors of {vector.size} numbers are too large for pxd")
        return vector.tobytes()


class Mask(Protocol):
    """Says which tokens may come next in a constrained answer."""

    def allowed(self) -> NDArray[np.bool_]:
        """Whether each token of the vocabulary may be next; at least one may. Raises
        `ConstraintError`."""

    def add(self, token: int) -> None:
        """Append a token to the answer."""


class Sampler:
    """Draws the tokens of one request from a vocabulary.

    Token ids in `sampling` that are beyond the vocabulary are ignored.
    """

    __slots__ = ("bias", "biased", "counts", "mask", "pool", "sampling", "scored", "suppressed")

    def __init__(
        self,
        sampling: SamplingParams,
        vocabulary: int,
        history: History | None = None,
        mask: Mask | None = None,
        task: Task | None = None,
    ) -> None:
        self.sampling = sampling
        known = [(token, bias) for token, bias in sampling.logit_bias if token < vocabulary]
        self.biased: Tokens = np.array([token for token, _ in known], np.int64)
        self.bias: Floats = np.array([bias for _, bias in known], np.float64)
        suppressed = [token for token in sampling.suppressed if token < vocabulary]
        self.suppressed: Tokens = np.array(suppressed, np.int64)
        self.counts = None
        if history is not None and sampling.has_penalties:
            self.counts = TokenCounts(history, vocabulary, sampling.penalty_window)
        self.mask = mask
        self.pool = Pool(task.pooling) if isinstance(task, Embed) else None
        self.scored = scored_tokens(task) if task else ()

    def takes_greatest(self, position: int) -> bool:
        """Whether the token at `position` is simply the one with the greatest logit."""
        return self.mask is None and self._is_greedy(position)

    def given(self, position: int) -> int | None:
        """The token that must be at `position`, if that is given."""
        given = self.scored
        return given[position - 1] if position <= len(given) else None

    def draw(self, logits: Logits, position: int) -> int:
        """Draw the request's next token, at `position`, from logits of shape ``(vocabulary,)``.

        Logits may be -inf, but not all of them, and never NaN or +inf. If all but the barred tokens
        are -inf, no token is barred. Raises `ConstraintError`.
        """
        if self.mask is None:
            return self._draw(logits.astype(np.float64), position)
        allowed, token = self.mask.allowed(), int(np.argmax(logits))
        # Mostly the model does as it should, and then this is all that a grammar costs.
        if not (allowed[token] and self._is_greedy(position)):
            scores = logits.astype(np.float64)
            np.copyto(scores, -np.inf, where=~allowed)
            if np.isneginf(scores.max()):
                scores[allowed] = 0
            token = self._draw(scores, position)
        self.mask.add(token)
        return token

    def _draw(self, scores: Floats, position: int) -> int:
        if self._bars(position):
            allowed = scores.copy()
            allowed[self.suppressed] = -np.inf
            scores = scores if np.isneginf(allowed.max()) else allowed
        np.add.at(scores, self.biased, self.bias)
        if self.counts is not None:
            _penalise(scores, self.sampling, self.counts)
        token = _choose(scores, self.sampling, position)
        if self.counts is not None:
            self.counts.add(token)
        return token

    def _is_greedy(self, position: int) -> bool:
        return (
            self.sampling.temperature == 0
            and not self.biased.size
            and self.counts is None
            and not self._bars(position)
        )

    def _bars(self, position: int) -> bool:
        return position < self.sampling.min_length and self.suppressed.size > 0


def uniform(seed: int, position: int) -> float:
    """A number in [0, 1) with 53 random bits: Philox 4x64 (Salmon et al. 2011) keyed by both."""
    bits = np.random.Philox(key=np.array([seed, position], np.uint64))
    return int(bits.random_raw() >> 11) * 2.0**-53


def logprobs(logits: Logits, token: int, top: int) -> Logprobs:
    """Log-probabilities of `token` and of the `top` likeliest; ties are ordered by token id.

    They come from the raw logits, before temperature, bias, penalties and filters.
    """
    scores = logits.astype(np.float64)
    scores -= scores.max()
    scores -= np.log(np.exp(scores).sum())
    top = min(top, scores.size)
    best = _rank(scores, _kth(scores, top))[:top] if top else np.array([], np.int64)
    values = np.maximum(scores[best], MIN_LOGPROB)
    likeliest = tuple(zip(best.tolist(), values.tolist(), strict=True))
    return Logprobs(max(float(scores[token]), MIN_LOGPROB), likeliest)


def _penalise(scores: Floats, sampling: SamplingParams, seen: TokenCounts) -> None:
    values = scores[seen.tokens]
    repetition = sampling.repetition_penalty
    values = np.where(values > 0, values / repetition, values * repetition)
    values -= sampling.presence_penalty * (seen.counts > 0)
    values -= sampling.frequency_penalty * seen.counts
    scores[seen.tokens] = values


def _choose(scores: Floats, sampling: SamplingParams, position: int) -> int:
    """Draw a token after temperature and filters; overwrites `scores`."""
    greatest = int(np.argmax(scores))
    if sampling.temperature == 0:
        return greatest
    scores -= scores[greatest]
    # Subtract the maximum first, so that a tiny temperature gives -inf and never NaN.
    with np.errstate(over="ignore"):
        scores /= sampling.temperature
    number = uniform(sampling.seed, position)
    top_k = sampling.top_k if 0 < sampling.top_k < scores.size else 0
    if not top_k and not sampling.min_p and sampling.top_p == 1:
        return _pick(np.exp(scores), number)
    # The filters drop everything below `least`, so less has to be sorted.
    mass = None
    if top_k or sampling.min_p:
        least = _kth(scores, top_k) if top_k else -np.inf
        if sampling.min_p:
            least = max(least, np.log(sampling.min_p) - _MARGIN)
    else:
        mass = np.exp(scores).sum()
        # Of n tokens, those below (1 - top_p)/n of the mass have less than 1 - top_p of it
        # together, so the others reach top_p without them.
        least = np.log((1 - sampling.top_p) * mass / scores.size) - _MARGIN
    tokens = _rank(scores, least)
    weights = np.exp(scores[tokens])
    # The greatest weight is 1.
    weights[weights < sampling.min_p] = 0
    cumulative = np.cumsum(weights)
    # A token stays if those before it do not reach top_p; the first always stays.
    enough = cumulative >= sampling.top_p * (cumulative[-1] if mass is None else mass)
    weights[1:][enough[:-1]] = 0
    return int(tokens[_pick(weights, number)])


def _pick(weights: Floats, number: float) -> int:
    """The index that `number`, in [0, 1), selects from the cumulative distribution."""
    cumulative = np.cumsum(weights)
    place = int(np.searchsorted(cumulative, number * cumulative[-1], side="right"))
    # Rounding may select an index past the last possible one.
    return place if place < weights.size else int(np.flatnonzero(weights)[-1])


def _kth(scores: Floats, k: int) -> float:
    """The k-th greatest score."""
    place = scores.size - k
    return float(np.partition(scores, place)[place])


def _rank(scores: Floats, least: float) -> Tokens:
    """Tokens with at least this score, likeliest first; equal ones by token id."""
    tokens = np.flatnonzero(scores >= least)
    return tokens[np.argsort(-scores[tokens], kind="stable")]
