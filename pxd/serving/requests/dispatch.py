"""Submits each request to the head of a pipeline, and collects the tokens that come back."""

import contextlib
import logging
import math
from collections.abc import Collection, Sequence

import trio

from pxd.cluster.model_names import others
from pxd.cluster.plans import ModelPlan, PipelinePlan, Plan
from pxd.engine.blocks import BLOCK_TOKENS, blocks_for
from pxd.models.catalogue import asked_for
from pxd.p2p.network import Network, NetworkError
from pxd.serving.cluster import Cluster
from pxd.serving.metrics import Metrics
from pxd.serving.pipeline.head import SUBMIT, Submission
from pxd.serving.pipeline.quota import Quota
from pxd.serving.readiness import Members, Readiness, is_stalled, readiness, stage_report
from pxd.serving.requests.choose_pipeline import Candidate, Router, RoutingHints
from pxd.serving.requests.generation import NotReady, UnknownModel
from pxd.serving.requests.throttle import Throttle
from pxd.wire import Cancel, Failure, Output

log = logging.getLogger("pxd.serving.ingress")

SUBMIT_TIMEOUT_S = 10.0
MAX_REFUSING = 64
MAX_UNREAD = 64 << 20
"""The most bytes of answers that clients have not read yet."""

OUTPUT_BYTES, TOKEN_BYTES, SCORE_BYTES = 240, 40, 120
"""Estimated memory of an output here: the output itself, each token, and each log probability."""

Lives = tuple[tuple[float, int], ...]
"""For each stage, when its node started and how often its executor has restarted."""


class Attempt:
    """One submission of a request to one head."""

    def __init__(
        self,
        name: str,
        model: str,
        pipeline: PipelinePlan,
        tokens: int,
        members: Members,
        unread: Quota,
        holder: str = "",
    ) -> None:
        """The request needs `tokens` positions now. `unread` limits the bytes that all attempts of
        this node hold for their clients; this one counts for `holder`, or else by itself."""
        self.name = name
        self.model = model
        self.pipeline = pipeline.id
        self.head = pipeline.head
        self.nodes = frozenset(stage.node for stage in pipeline.stages)
        self.tokens = tokens
        self.lives = _lives(pipeline, members)
        """The executors' lives at the start. Two attempts that failed with the same lives saw the
        same death."""
        self.began = trio.current_time()
        self.heard = self.began
        """When the head last sent anything."""
        self.submitting = trio.CancelScope()
        """Cancelled once the attempt is lost, as there is nothing left to wait for."""
        self.fruitful = False
        """Whether it has brought a token."""
        self.lost = False
        self.stays = False
        """Whether it ignores mere suspicions and stays where it is."""
        self._unread, self._holder = unread, holder or name
        self.arrived = self.began
        """When the output that was taken last had come."""
        self._send, self._outputs = trio.open_memory_channel[tuple[float, Output]](math.inf)

    def put(self, output: Output) -> None:
        """Queue an output for `get`. If the client reads slowly and others need the room, the
        attempt fails and its queue is dropped."""
        if self.lost:
            return
        if output.failure is not None or self._unread.take(self._holder, size_of(output)):
            self._send.send_nowait((trio.current_time(), output))
        else:
            log.warning("request %s ends: its client reads too slowly", self.name)
            self._forget()
            self.fail(Failure.of("too-slow", "the client reads its answer too slowly"))

    def fail(self, failure: Failure) -> None:
        """End the attempt with an error, after the outputs that are already queued."""
        if not self.lost:
            self.lost = True
            self.submitting.cancel()
            output = Output(request=self.name, index=0, failure=failure)
            self._send.send_nowait((trio.current_time(), output))

    def get_nowait(self) -> Output:
        """Return the next output. Raises `trio.WouldBlock` if there is none yet."""
        return self._took(*self._outputs.receive_nowait())

    async def get(self) -> Output:
        return self._took(*await self._outputs.receive())

    def _took(self, arrived: float, output: Output) -> Output:
        self.arrived = arrived
        if output.failure is None:
            self._unread.give_back(self._holder, size_of(output))
        return output

    def close(self) -> None:
        self.lost = True
        self._forget()

    def _forget(self) -> None:
        with contextlib.suppress(trio.WouldBlock):
            while True:
                self.get_nowait()


def size_of(output: Output) -> int:
    """Estimate the memory of an output in bytes."""
    scores = sum(1 + len(each.top) for each in output.logprobs)
    return (
        OUTPUT_BYTES + TOKEN_BYTES * len(output.tokens) + SCORE_BYTES * scores + len(output.vector)
    )


def _lives(pipeline: PipelinePlan, members: Members) -> Lives:
    records = [members[stage.node].record for stage in pipeline.stages if stage.node in members]
    reports = [(record.started, stage_report(record, pipeline.id)) for record in records]
    return tuple((started, report.restarts if report else 0) for started, report in reports)


def find_model(
    plan: Plan | None, name: str | None, known: Sequence[tuple[str, str]] = ()
) -> ModelPlan:
    """Find the model that a client names, as `asked_for` says. `known` are names and sources of
    models that need not be served, so that nobody gets another model instead.

    None means the first with pipelines. Raises `UnknownModel`, or `NotReady` if there is none.
    """
    if plan is None:
        raise NotReady("the cluster has no plan yet; it is still being formed")
    if not plan.models:
        raise NotReady(
            "no model is chosen to be served; `pxd models use NAME` chooses one, and `pxd status` "
            "shows whether one is being prepared"
        )
    if name is None:
        going_on = [model for model in plan.models if model.state != "stopped"] or plan.models
        return next((model for model in going_on if model.all_pipelines), going_on[0])
    models = {model.name: model for model in plan.models}
    sources = {model.name: model.source or model.name for model in plan.models}
    found = asked_for(name, dict(known) | sources)
    if found is None or found not in models:
        raise not_served(name, [model.name for model in plan.models if model.state != "stopped"])
    return models[found]


def not_served(name: str, served: Collection[str]) -> UnknownModel:
    """The error for a client that names no model that is `served`."""
    return UnknownModel(
        f"model {name!r} is not served; {others(name, served)}; "
        "`pxd models use NAME` serves another one"
    )


def refuse_stopped(model: ModelPlan) -> None:
    """Refuse new requests to a stopped model. Raises `UnknownModel`."""
    if model.state == "stopped":
        raise UnknownModel(f"model {model.name!r} was stopped and takes no new requests")


def pipeline_states(model: ModelPlan, members: Members) -> list[Readiness]:
    """Return the state of all pipelines, in order. Raises `NotReady` if none is ready."""
    if not model.all_pipelines:
        raise NotReady(f"model {model.name} is not being served: {model.reason}", retry_after=10)
    states = [readiness(pipeline, members) for pipeline in model.all_pipelines]
    if not any(state.ready for state in states):
        reasons = " | ".join(state.reason for state in states)
        raise NotReady(f"model {model.name} is not ready: {reasons}")
    return states


def pick_pipeline(
    router: Router,
    model: ModelPlan,
    members: Members,
    wish: RoutingHints,
    *,
    tokens: int,
    now: float,
) -> PipelinePlan:
    """Choose a ready pipeline for a request that needs `tokens` positions. Raises `NotReady`.

    `router` belongs to this model, and must be told when the request has ended.
    """
    candidates = _candidates(model, pipeline_states(model, members), members, tokens)
    chosen = router.choose(candidates, wish, now)
    return next(pipeline for pipeline in model.all_pipelines if pipeline.id == chosen)


def _candidates(
    model: ModelPlan, states: list[Readiness], members: Members, tokens: int
) -> list[Candidate]:
    """Describe the model's pipelines from their nodes' records."""
    sound = any(state.ready and not state.warning for state in states)
    candidates = []
    for pipeline, state in zip(model.all_pipelines, states, strict=True):
        # Avoid a pipeline with a doubtful self-test if another one is sound.
        ready = state.ready and not (sound and state.warning)
        head = members[pipeline.head].record if ready else None
        told = (head.running, head.waiting) if head else (0, 0)
        shaky = ready and (
            is_stalled(pipeline, members)
            or any(members[stage.node].state != "alive" for stage in pipeline.stages)
        )
        candidate = Candidate(
            id=pipeline.id,
            healthy=ready,
            load=sum(told),
            tier=head.kv_pressure if head else 0,
            told=told,
            fits=blocks_for(tokens) <= state.kv_tokens // BLOCK_TOKENS,
            shaky=shaky,
            retires=pipeline in model.retiring,
            caches=state.prefix_cache,
        )
        candidates.append(candidate)
    return candidates


SILENCE_S = 1.0
"""Requests leave a suspected node after this time without a word from the head."""

GRACE_S = 0.5
"""How long a suspected node may contradict first. Most nodes that are only slow do so at once."""


class Dispatch:
    """Sends requests to pipelines and keeps track of them."""

    def __init__(
        self, network: Network, cluster: Cluster, nursery: trio.Nursery, metrics: Metrics
    ) -> None:
        """Cancellations are sent in `nursery`."""
        self.cluster = cluster
        self.metrics = metrics
        self._network = network
        self._nursery = nursery
        self._routers: dict[str, Router] = {}
        self._suspects: dict[str, trio.Semaphore] = {}
        self._attempts: dict[str, Attempt] = {}
        self.unread = Quota(MAX_UNREAD)
        self.throttle = Throttle()
        self._refusing = 0
        self._silent: dict[str, float] = {}

    def apply(self, plan: Plan) -> None:
        """Forget all state about models that the plan no longer has."""
        names = {model.name for model in plan.models}
        self._routers = {name: kept for name, kept in self._routers.items() if name in names}
        self._suspects = {name: kept for name, kept in self._suspects.items() if name in names}

    def router(self, model: str) -> Router:
        return self._routers.setdefault(model, Router())

    def suspects(self, model: str) -> trio.Semaphore:
        """Allows one request at a time among those of a model during which an executor died, as a
        head accepts no more."""
        return self._suspects.setdefault(model, trio.Semaphore(1))

    def choose(
        self, name: str, model: ModelPlan, wish: RoutingHints, tokens: int, holder: str
    ) -> tuple[Attempt, PipelinePlan]:
        """Open an attempt at the best pipeline for a request that needs `tokens` positions.
        Raises `NotReady`."""
        members, now = self.cluster.members, trio.current_time()
        router = self.router(model.name)
        pipeline = pick_pipeline(router, model, members, wish, tokens=tokens, now=now)
        return self.open(name, model.name, pipeline, tokens, holder), pipeline

    def open(
        self, name: str, model: str, pipeline: PipelinePlan, tokens: int, holder: str = ""
    ) -> Attempt:
        """Start to receive the output of the request `name` from `pipeline`, until `close`."""
        members = self.cluster.members
        attempt = Attempt(name, model, pipeline, tokens, members, self.unread, holder)
        self._attempts[name] = attempt
        return attempt

    def close(self, attempt: Attempt, *, cancel: bool) -> None:
        attempt.close()
        self._attempts.pop(attempt.name, None)
        if cancel:
            self._nursery.start_soon(self._cancel, attempt.head, attempt.name)

    async def submit(self, attempt: Attempt, submission: Submission) -> bool:
        """Submit a request; return whether the head accepted it before the attempt was lost.

        Raises `NetworkError`, including `CallFailed` if the head refuses.
        """
        with attempt.submitting:
            await self._network.call(attempt.head, SUBMIT, submission, timeout=SUBMIT_TIMEOUT_S)
        return not attempt.submitting.cancelled_caught

    def output(self, peer: str, frame: Output) -> None:
        """Receive tokens from a head."""
        attempt = self._attempts.get(frame.request)
        if attempt is not None and attempt.head == peer:
            attempt.heard = trio.current_time()
            attempt.put(frame)
        elif attempt is None and not (frame.tokens or frame.finish or frame.failure):
            # The head works for nobody: the cancellation was lost, or overtook the submission. If
            # too many cancellations are being sent, wait for the head's next message.
            if self._refusing >= MAX_REFUSING:
                return
            self._refusing += 1
            self._nursery.start_soon(self._refuse, peer, frame.request)

    async def _refuse(self, head: str, request: str) -> None:
        try:
            await self._cancel(head, request)
        finally:
            self._refusing -= 1

    async def _cancel(self, head: str, request: str) -> None:
        try:
            with trio.move_on_after(SUBMIT_TIMEOUT_S):
                await self._network.send(head, Cancel(request=request))
        except NetworkError as error:
            log.info("could not cancel request %s at its head: %s", request, error)

    def head_lost(self, peer: str, reason: str) -> None:
        """Give up all attempts whose head is at `peer`, as its last messages may be lost."""
        for attempt in self._attempts.values():
            if attempt.head == peer:
                attempt.fail(Failure("unreachable", reason))

    async def leave_silent(self) -> None:
        """Move requests away from nodes and executors that may be gone, until cancelled.

        Confirming a death takes seconds, and a mere suspicion is often wrong. So a request moves
        only if another pipeline is sound, and then costs just a replay. A node that is cut off
        itself suspects all others, and so finds no such pipeline.
        """
        while True:
            changed = self.cluster.changed.event
            with trio.move_on_after(self._leave_silent(trio.current_time())):
                await changed.wait()

    def _leave_silent(self, now: float) -> float:
        """Returns the seconds until the next look."""
        members = self.cluster.members
        suspects = {peer for peer, member in members.items() if member.state == "suspect"}
        stalled = self._stalled()
        self._silent = {each: self._silent.get(each, now) for each in suspects | stalled}
        if not self._silent:
            return math.inf
        again = SILENCE_S
        for attempt in self._attempts.values():
            silent = (attempt.nodes | {attempt.pipeline}) & self._silent.keys()
            if not silent or attempt.stays or attempt.lost:
                continue
            first = min(silent, key=self._silent.__getitem__)
            due = self._silent[first] + GRACE_S
            if attempt.pipeline not in stalled:
                due = max(due, attempt.heard + SILENCE_S)
            if now < due:
                again = min(again, due - now)
            elif self._is_sound_elsewhere(attempt, now):
                who = members[first].record.name if first in members else "an executor"
                attempt.fail(Failure.of("silence", f"{who} does not answer"))
        return again

    def _stalled(self) -> set[str]:
        """The ids of pipelines whose heads report that they wait for an executor in vain."""
        plan, members = self.cluster.plan, self.cluster.members
        lines = (line for model in (plan.models if plan else ()) for line in model.all_pipelines)
        return {line.id for line in lines if is_stalled(line, members)}

    def _is_sound_elsewhere(self, attempt: Attempt, now: float) -> bool:
        """Whether the request would get a pipeline whose nodes all answer."""
        model, members = self.cluster.planned(attempt.model), self.cluster.members
        if model is None:
            return False
        states = [readiness(pipeline, members) for pipeline in model.all_pipelines]
        router = self.router(model.name)
        return any(
            each.healthy and each.fits and not each.shaky and not router.is_open(each.id, now)
            for each in _candidates(model, states, members, attempt.tokens)
        )
