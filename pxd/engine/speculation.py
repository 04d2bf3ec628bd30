"""Speculative decoding: when to speculate, who proposes draft tokens, and how they are verified.

Draft tokens come from `prompt_lookup` or from a `draft_model`. The target model samples at every
draft position in one step. A sample depends only on its seed, its position and the logits there,
which are right if all earlier draft tokens were. So draft tokens are verified by equality, and the
output is that of as many plain decode steps, unless rounding decides.
"""

from collections.abc import Callable, Iterable
from collections.abc import Sequence as Items
from itertools import takewhile
from typing import Protocol

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.engine.finish_reason import finish_reason
from pxd.engine.requests import Generated, Sequence
from pxd.engine.scheduler_config import StepLimits
from pxd.wire import MAX_DRAFT_TOKENS, Finish, SampledToken

MIN_WAIT_S = 0.003
"""The min time that a step spends outside computing, even between processes on one machine."""


def lookup_pays(compute_s: float, token_s: float) -> bool:
    """Whether prompt lookup pays if a token takes `token_s`, of which the stages compute for
    `compute_s`. Draft tokens cost compute and save round trips, so the links must dominate."""
    return compute_s > 0 and token_s - compute_s >= max(compute_s, MIN_WAIT_S)


class Proposer(Protocol):
    """Proposes draft tokens for one request, from its tokens alone."""

    acceptance_rate: float

    def propose(self, tokens: Items[int], max_tokens: int) -> list[int]:
        """Up to `max_tokens` draft tokens to follow `tokens`, which extend those of earlier
        calls."""

    def update(self, num_proposed: int, num_accepted: int) -> None:
        """Adapt to a finished step. `num_proposed` is 0 if it had no tokens of this proposer."""


class Speculator:
    """Proposes and verifies the draft tokens of a scheduler's requests."""

    def __init__(self, new_proposer: Callable[[], Proposer]) -> None:
        self._new_proposer = new_proposer
        self._proposers: dict[int, Proposer] = {}
        # Requests whose draft tokens in flight come from their proposer, not the draft model.
        self._proposed: set[int] = set()

    def propose(self, sequence: Sequence, budget: int, limits: StepLimits) -> list[int] | None:
        """Up to `budget` draft tokens, as many as fit into the sequence's own blocks; None if it
        pays to wait for the draft model.

        The draft model steps in where the proposer has nothing or a lower acceptance rate. Requests
        with penalties or a grammar never speculate: their samples depend on the tokens before.
        """
        if budget <= 0 or sequence.request.sampling.needs_history:
            return []
        number, length, model = sequence.number, len(sequence.tokens), limits.draft_model
        free_slots = len(sequence.blocks) * BLOCK_TOKENS - length
        budget = min(budget, MAX_DRAFT_TOKENS, sequence.max_length - length - 1, free_slots)
        if budget <= 0:
            return []
        self._proposed.discard(number)
        if limits.max_lookup_tokens:
            if number not in self._proposers:
                self._proposers[number] = self._new_proposer()
            proposer = self._proposers[number]
            tokens = proposer.propose(sequence.tokens, min(budget, limits.max_lookup_tokens))
            if tokens and not (model and proposer.acceptance_rate < model.acceptance_rate(number)):
                self._proposed.add(number)
                # Nothing follows an EOS token, so there is no point in running it.
                return list(takewhile(lambda token: token not in sequence.request.eos, tokens))
        return model.propose(sequence, budget) if model else []

    def verify(
        self, sequence: Sequence, sampled: Iterable[SampledToken]
    ) -> tuple[Generated | None, int]:
        """Append sampled tokens up to and including the first that differs from its draft token.

        Returns the result, None if no sample was due, and how many draft tokens were rejected. A
        plain decode is the case without draft tokens.
        """
        draft_tokens, sequence.draft_tokens = sequence.draft_tokens, []
        output: list[SampledToken] = []
        finish: Finish | None = None
        failure = None
        accepted, start = 0, len(sequence.tokens)
        for item in sampled:
            if item.position != start + accepted:
                continue
            sequence.awaiting_token = False
            if item.failure:
                failure = item.failure
                break
            finish = finish_reason(sequence, item.token)
            if finish != "stop":
                output.append(item)
                sequence.tokens.append(item.token)
            if finish or accepted == len(draft_tokens) or draft_tokens[accepted] != item.token:
                break
            accepted += 1
        else:
            # Samples are missing, so the last token must be fed again.
            accepted = max(accepted - 1, 0)
        if (proposer := self._proposers.get(sequence.number)) is not None:
            proposer.update(len(draft_tokens) if sequence.number in self._proposed else 0, accepted)
        rejected = len(draft_tokens) - accepted
        if sequence.awaiting_token:
            return None, rejected
        tokens = tuple(item.token for item in output)
        logprobs = tuple(item.logprobs for item in output if item.logprobs is not None)
        cached, sequence.num_cached = sequence.num_cached, 0
        vector = output[0].vector if output else b""
        result = Generated(sequence.number, tokens, finish, logprobs, cached, failure, vector)
        return result, rejected

    def forget(self, request: int) -> None:
        self._proposers.pop(request, None)
        self._proposed.discard(request)
