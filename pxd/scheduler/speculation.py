"""Speculative decoding: who proposes draft tokens, and how they are verified.

Draft tokens come from `prompt_lookup`, or from the model's MTP head (`pxd.executors.worker.mtp`).
The model samples at every draft position in one step. A sample depends only on its seed, its
position and the tokens before it, which are right if all earlier draft tokens were. So draft tokens
are verified by equality, and the output is that of as many plain decode steps, unless rounding
decides.

The MTP (multi-token prediction) head is an extra layer of the model. Its drafts arrive with one
step's result, and the next step verifies them. Prompt lookup extends a draft that agrees with it.
"""

from collections.abc import Callable, Iterable
from collections.abc import Sequence as Items
from itertools import takewhile
from typing import NamedTuple, Protocol

from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.capabilities import Capabilities
from pxd.scheduler.requests import Generated, Sequence
from pxd.scheduler.scheduler_config import StepLimits
from pxd.scheduler.speculation_policy import RETRY_STEPS, AcceptanceRate
from pxd.wire import (
    MAX_DRAFT_TOKENS,
    MAX_MTP_TOKENS,
    MTP_CONTEXT,
    Failure,
    Finish,
    Generate,
    SampledToken,
)

INITIAL_MTP_RATE = 0.75


class Proposer(Protocol):
    """Proposes draft tokens for one request, from its tokens alone."""

    def propose(self, tokens: Items[int], max_tokens: int) -> list[int]:
        """Up to `max_tokens` draft tokens to follow `tokens`, which extend those of earlier
        calls."""

    def acceptance_rates(self, count: int) -> list[float]:
        """For each of the first `count` tokens that were last proposed, the chance that it is
        accepted if those before it are."""


class Speculator:
    """Proposes and verifies the draft tokens of a scheduler's requests."""

    def __init__(self, new_proposer: Callable[[], Proposer], capabilities: Capabilities) -> None:
        self._new_proposer = new_proposer
        self._proposers: dict[int, Proposer] = {}
        self._mtp_rate = AcceptanceRate(INITIAL_MTP_RATE)
        self._num_paused_steps = 0  # in a row, in which the MTP head was not worth running
        self._snapshots = capabilities.snapshots if capabilities.has_state else MAX_DRAFT_TOKENS

    def propose(self, sequence: Sequence, budget: int, limits: StepLimits) -> list[int]:
        """Return up to `budget` draft tokens: the MTP head's, and then the proposer's."""
        policy = limits.speculation
        position = len(sequence.tokens)
        # A step yields one more token than it has drafts.
        budget = min(budget, limits.max_draft_tokens, sequence.max_length - position - 1)
        if budget <= 0 or (policy is not None and not policy.has_baseline):
            return []
        if sequence.number not in self._proposers:
            self._proposers[sequence.number] = self._new_proposer()
        proposer = self._proposers[sequence.number]
        eos = sequence.request.eos
        lookup = _cut_at_eos(proposer.propose(sequence.tokens, budget), eos)
        num_mtp = self._choose_mtp_length(position, limits) if sequence.mtp_tokens else 0
        mtp = _cut_at_eos(sequence.mtp_tokens[: min(num_mtp, budget)], eos)
        if not lookup or lookup[: len(mtp)] != mtp:
            return mtp
        if policy is None:
            return lookup
        rates = proposer.acceptance_rates(len(lookup))
        for index in range(len(mtp)):
            # This token is wrong only if both are.
            rates[index] = 1 - (1 - rates[index]) * (1 - self._mtp_rate.value)
        return lookup[: policy.choose_draft_length(rates, position, self._snapshots, len(mtp))]

    def _choose_mtp_length(self, position: int, limits: StepLimits) -> int:
        count = min(MAX_MTP_TOKENS, limits.max_draft_tokens)
        if limits.speculation is None:
            return count
        rates = [self._mtp_rate.value] * count
        return limits.speculation.choose_drafter_length(rates, position, self._snapshots)

    def plan_mtp(self, step: PlannedStep, sequence: Sequence, limits: StepLimits) -> None:
        """Set `step.mtp_tokens`, how many tokens the MTP head drafts, for a step with one row."""
        [row] = step.rows
        # The MTP head's context holds only the end of a long prompt. A quarter of it is left for
        # the output. Returning early leaves `mtp_tokens` None, so the head does not see the row.
        is_outside_mtp_context = len(sequence.tokens) - row.position > MTP_CONTEXT * 3 // 4
        if is_outside_mtp_context or not isinstance(sequence.request.task, Generate):
            return
        count = self._choose_mtp_length(len(sequence.tokens), limits)
        self._num_paused_steps = 0 if count else self._num_paused_steps + 1
        # A retry takes two steps, as the first one's time includes catching up with the output.
        if self._num_paused_steps % RETRY_STEPS >= RETRY_STEPS - 2:
            self._mtp_rate.lower_confidence()
            count = 1
        # With 0, the head still reads the row, so that it can draft later.
        step.mtp_tokens = count if row.num_samples else 0

    def _update_mtp_rate(self, drafted: Items[int], output: Items[SampledToken]) -> None:
        """Learn from the MTP head's draft tokens, also from those that no step has verified."""
        for token, sample in zip(drafted, output, strict=False):
            self._mtp_rate.add(token == sample.token)
            if token != sample.token:
                break

    def verify(
        self, sequence: Sequence, sampled: Iterable[SampledToken]
    ) -> tuple[Generated | None, int]:
        """Append sampled tokens up to and including the first that differs from its draft token.

        Returns the result, None if no sample was due, and how many draft tokens were rejected. A
        plain decode is the case without draft tokens.
        """
        draft_tokens = sequence.draft_tokens
        sequence.draft_tokens = []
        accepted = _append_accepted_tokens(sequence, draft_tokens, sampled)
        output = accepted.samples
        num_rejected = len(draft_tokens) - accepted.num_draft_tokens
        if sequence.is_awaiting_token:
            # No sample had the expected position.
            return None, num_rejected
        self._update_mtp_rate(sequence.mtp_tokens, output)
        drafts = output[-1].drafts if output else None
        sequence.mtp_tokens = drafts.tokens if drafts else ()
        result = Generated(
            request=sequence.number,
            tokens=tuple(sample.token for sample in output),
            finish=accepted.finish,
            logprobs=tuple(sample.logprobs for sample in output if sample.logprobs is not None),
            cached=sequence.num_cached,
            failure=accepted.failure,
            vector=output[0].vector if output else b"",
            drafts=drafts,
        )
        sequence.num_cached = 0  # Only the first result reports cached tokens.
        return result, num_rejected

    def forget(self, request: int) -> None:
        self._proposers.pop(request, None)


class _AcceptedTokens(NamedTuple):
    samples: list[SampledToken]  # the new output tokens, without EOS
    num_draft_tokens: int  # how many draft tokens stay in the KV cache
    finish: Finish | None = None
    failure: Failure | None = None


def _append_accepted_tokens(
    sequence: Sequence, draft_tokens: Items[int], sampled: Iterable[SampledToken]
) -> _AcceptedTokens:
    """Append samples to `sequence` until one differs from its draft token or ends the request.

    For example, with drafts [A, B, C] and samples [A, B, X, Y], this appends A, B and X.
    Clears `sequence.is_awaiting_token` if any sample has the expected position.
    """
    output: list[SampledToken] = []
    num_accepted = 0
    start = len(sequence.tokens)
    for sample in sampled:
        if sample.position != start + num_accepted:
            continue
        sequence.is_awaiting_token = False
        if sample.failure:
            return _AcceptedTokens(output, num_accepted, failure=sample.failure)
        finish = sequence.check_stop(sample.token)
        if finish != "stop":
            output.append(sample)
            sequence.tokens.append(sample.token)
        if finish:
            return _AcceptedTokens(output, num_accepted, finish=finish)
        if num_accepted == len(draft_tokens) or draft_tokens[num_accepted] != sample.token:
            return _AcceptedTokens(output, num_accepted)
        num_accepted += 1
    # The samples ran out early. The last accepted draft token has no sample after it, so it is
    # rolled back and fed again.
    return _AcceptedTokens(output, max(num_accepted - 1, 0))


def _cut_at_eos(tokens: Iterable[int], eos: frozenset[int]) -> list[int]:
    """Return the tokens before the first EOS. Nothing follows it, so running it is pointless."""
    return list(takewhile(lambda token: token not in eos, tokens))
