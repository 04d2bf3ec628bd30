"""Keeps the requests of a session, and gathers their outputs for their ingresses."""

from collections import deque
from typing import NamedTuple

from msgspec.structs import replace

from pxd.bounds import MIN_BACKGROUND_PRIORITY
from pxd.pipeline.head_context import HeadContext
from pxd.pipeline.quota import Quota
from pxd.pipeline.submission import MAX_ENGINE_FAILURES, SELF_TEST_CLIENT, Submission
from pxd.request_options import scored_tokens
from pxd.scheduler.background import name_quota_holder
from pxd.scheduler.isolation import MIN_TOKENS_PER_ATTEMPT
from pxd.scheduler.requests import EngineRequest, Generated, SentRange
from pxd.scheduler.scheduler import Scheduler
from pxd.wire import Failure, Output, Verdict

NUM_URGENT_TOKENS = 4
"""So many of an answer's first tokens leave at once. Some, such as <think>, have no text."""

TOKEN_QUOTA = 1 << 23
"""The max tokens of all requests together, as submitted. A token takes about 36 bytes."""
MIN_QUOTA_TOKENS = 1 << 10
"""The min tokens that a request counts for."""


class Refused(Exception):
    """A head does not take a request. `code` is not-ready, duplicate, overloaded or never-fits."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class Delivery(NamedTuple):
    ingress: str
    output: Output
    may_wait: bool = False
    """Whether it lies in the middle of an answer, and may be merged with later tokens."""


class ActiveRequest:
    """Where a request's tokens go, and how much of the head's quota it uses."""

    def __init__(self, ingress: str, submission: Submission, failed_prompt_ids: deque[int]) -> None:
        self.ingress = ingress
        self.attempt_id = submission.attempt_id
        self.key_id = submission.tenant
        """Empty if the request came without an API key."""
        self.is_self_test = submission.client == SELF_TEST_CLIENT
        self.prompt_id = submission.prompt_id
        self.is_last_attempt = submission.suspect
        self.num_engine_failures = max(
            failed_prompt_ids.count(self.prompt_id), (MAX_ENGINE_FAILURES - 1) * submission.suspect
        )
        self.cleared_at = submission.generated + MIN_TOKENS_PER_ATTEMPT
        """The `num_output_tokens` that show that its prompt does not make engines fail."""
        self.tenant = submission.tenant or ingress
        """The requests without a key that come through one ingress count as one tenant."""
        is_background = submission.priority >= MIN_BACKGROUND_PRIORITY
        self.quota_holder = name_quota_holder(self.tenant, is_background=is_background)
        self.num_output_tokens = submission.generated
        """The index of the next token within the output."""
        self.first_held_index = submission.generated + NUM_URGENT_TOKENS
        self.sent = SentRange()
        """What was computed of its prompt, which its key pays for."""
        self.num_prefilled_tokens = 0
        """The number of prefilled tokens in the last heartbeat."""
        num_tokens = len(submission.tokens) + len(scored_tokens(submission.task))
        self.num_quota_tokens = max(num_tokens, MIN_QUOTA_TOKENS)


class RequestTable:
    """The requests that a head has accepted. Every one leaves through `remove`."""

    def __init__(self, context: HeadContext) -> None:
        self._context = context
        self._failed_prompt_ids = context.failed_prompt_ids
        self.requests: dict[int, ActiveRequest] = {}
        """By request id."""
        self.ids: dict[tuple[str, str], int] = {}
        """By ingress and attempt id."""
        self._quota = Quota(TOKEN_QUOTA)
        self._outputs: list[Delivery] = []

    def add(self, ingress: str, submission: Submission) -> tuple[int, ActiveRequest]:
        """Take a request's quota, and give it an id. Raises `Refused`."""
        active_request = ActiveRequest(ingress, submission, self._failed_prompt_ids)
        if not self._quota.acquire(active_request.quota_holder, active_request.num_quota_tokens):
            raise Refused("overloaded", "this pipeline has too many requests")
        request_id = next(self._context.request_ids)
        self.requests[request_id] = active_request
        self.ids[ingress, submission.attempt_id] = request_id
        return request_id, active_request

    def take_outputs(self) -> list[Delivery]:
        outputs = self._outputs
        self._outputs = []
        return outputs

    def is_self_test(self, request_id: int) -> bool:
        return request_id in self.requests and self.requests[request_id].is_self_test

    def deliver(self, result: Generated) -> None:
        """Queue a request's new tokens, or its failure, for its ingress."""
        active_request = self.requests.get(result.request_id)
        if active_request is None:
            return
        if result.failure:
            self.fail(result.request_id, result.failure)
            return
        is_early = active_request.num_output_tokens < active_request.first_held_index
        output = Output(
            attempt_id=active_request.attempt_id,
            index=active_request.num_output_tokens,
            tokens=result.tokens,
            logprobs=result.logprobs,
            finish=result.finish,
            num_cached_tokens=result.num_cached_tokens,
            vector=result.vector,
        )
        may_wait = not (is_early or result.finish)
        self._outputs.append(Delivery(active_request.ingress, output, may_wait))
        active_request.num_output_tokens += len(result.tokens)
        if result.finish is not None:
            active_request.cleared_at = 0  # However short it was, it has completed.
            self.remove(result.request_id)

    def fail(self, request_id: int, failure: Failure) -> None:
        active_request = self.remove(request_id)
        if active_request is not None:
            output = Output(
                attempt_id=active_request.attempt_id,
                index=active_request.num_output_tokens,
                failure=failure,
                computed=(active_request.sent.start, active_request.sent.end),
            )
            self._outputs.append(Delivery(active_request.ingress, output))

    def cancel(self, request_id: int) -> None:
        """Remove a request. Without any output, its ingress has yet to learn what was computed."""
        if self.requests[request_id].num_output_tokens:
            self.remove(request_id)
        else:
            self.fail(request_id, Failure("cancelled", "its client has left"))

    def fail_culprit(self, request_id: int, failure: Failure, verdict: Verdict) -> None:
        """Fail one of a verdict's culprits, whose prompt then comes back as a suspect."""
        culprit = self.requests.get(request_id)
        if culprit is None or culprit.is_self_test:
            self.fail(request_id, failure)
            return
        if verdict.is_machine_fault:
            failure = replace(failure, code="machine-failed")
        self.fail(request_id, failure)
        self._failed_prompt_ids.append(culprit.prompt_id)

    def remove(self, request_id: int) -> ActiveRequest | None:
        """Remove a request and free its quota. The caller removes it from the scheduler."""
        active_request = self.requests.pop(request_id, None)
        if active_request is not None:
            del self.ids[active_request.ingress, active_request.attempt_id]
            if active_request.num_output_tokens >= active_request.cleared_at:
                while active_request.prompt_id in self._failed_prompt_ids:
                    self._failed_prompt_ids.remove(active_request.prompt_id)
            self._quota.release(active_request.quota_holder, active_request.num_quota_tokens)
            self._context.observer.on_removed(request_id)
        return active_request

    def send_heartbeats(self, scheduler: Scheduler, only_if_prefill_advanced: bool) -> None:
        for request_id, active_request in self.requests.items():
            prefilled = scheduler.num_prefilled_tokens(request_id)
            if only_if_prefill_advanced and prefilled <= active_request.num_prefilled_tokens:
                continue
            active_request.num_prefilled_tokens = prefilled
            image = scheduler.awaited_image(request_id)
            output = Output(
                attempt_id=active_request.attempt_id,
                index=active_request.num_output_tokens,
                awaited_image_number=image,
                num_prefilled_tokens=prefilled,
                computed=(active_request.sent.start, active_request.sent.end),
            )
            self._outputs.append(Delivery(active_request.ingress, output))


def to_engine_request(
    submission: Submission, request_id: int, active_request: ActiveRequest, now: float
) -> EngineRequest:
    """Convert a submission to the scheduler's form of a request."""
    return EngineRequest(
        request_id=request_id,
        tokens=submission.tokens,
        max_new=submission.max_new,
        sampling=submission.sampling,
        task=submission.task,
        generated=submission.generated,
        eos=frozenset(submission.eos),
        message_ends=frozenset(submission.message_ends),
        is_user_turn=submission.is_user_turn,
        priority=submission.priority,
        tenant=active_request.tenant,
        client=submission.client,
        deadline=now + submission.timeout,
        cache_salt=submission.cache_salt,
        images=submission.images,
        prompt_id=active_request.prompt_id,
        num_engine_failures=active_request.num_engine_failures,
        sent=active_request.sent,
    )
