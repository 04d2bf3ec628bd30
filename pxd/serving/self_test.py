"""Tests a new pipeline with a few prompts, unless the same one has passed before.

It asks the model how plain sentences end. A sound model ranks the right token among the likeliest.
With damaged weights, or with the wrong configuration or tokenizer, that token can rank anywhere.
The requests are ordinary ones, so they also test all stages and the links between them.

A pipeline takes over from another only after its test. But clients never wait for one: if nothing
else serves them, they go first, and show by themselves whether the pipeline can answer at all.
"""

import logging
import math
import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import msgspec
import trio

from pxd.chat.probes import ProbePrompts
from pxd.cluster.demand import ModelUse
from pxd.cluster.pipeline_status import head_report, pipeline_status
from pxd.cluster.plans import ModelPlan, PipelinePlan
from pxd.models.errors import CodeRefused, ModelError
from pxd.p2p.network import NetworkError
from pxd.serving.cluster import Cluster
from pxd.serving.data_plane import DataPlane
from pxd.serving.models.check_results import key_of
from pxd.serving.models.tokenizers import Tokenizers
from pxd.serving.pipeline.submission import Submission
from pxd.serving.requests.attempt import RequestAttempt
from pxd.wire import SamplingParams

log = logging.getLogger("pxd.serving.selftest")

AGAIN_S = 10.0
TIMEOUT_S = 300.0
IDLE_S, MAX_DELAY_S = 5.0, 1800.0
"""A pipeline that serves is tested once its model has been idle so long, or after so long."""
LIKELIEST = 10
MIN_RIGHT = 0.75

LIKE_NOISE = (
    "its output looks like noise: it cannot complete simple sentences. The weights may be "
    "damaged, or may not match the configuration or the tokenizer"
)

TOO_SURE = (
    "its predictions are implausibly confident. The weights after its last layer may be damaged"
)
SURE = 12.0
"""How much likelier the first of `LIKELIEST` tokens may be than the last where they are closest, as
a logarithm. None of six honest models came above 4.3."""

Tokens = tuple[int, ...]
Likeliest = tuple[tuple[int, float], ...]
"""The likeliest tokens with their log probabilities, the likeliest first."""
Ask = Callable[[Sequence[Tokens]], Awaitable[list[Likeliest]]]


async def find_warning(likeliest: Ask, probes: ProbePrompts) -> str:
    """Say what looks wrong with a model; empty if nothing does. `likeliest` returns the likeliest
    tokens after each prompt."""
    if not probes.sentences and not probes.answers:
        return ""  # An encoder writes nothing. Its executor has tried it when it loaded.
    for group in (probes.sentences, probes.answers):
        found = await likeliest([probe.before for probe in group])
        right = sum(probe.token in dict(top) for probe, top in zip(group, found, strict=True))
        if right >= MIN_RIGHT * len(group):
            # Models that only know chats may be as sure of their few answers.
            sure = group is probes.sentences and min(top[0][1] - top[-1][1] for top in found) > SURE
            return TOO_SURE if sure else ""
    return LIKE_NOISE


class SelfTestResult(msgspec.Struct, frozen=True):
    """Of a pipeline that could answer."""

    warning: str


class SelfTest:
    """Tests the pipelines that begin at this node."""

    def __init__(self, cluster: Cluster, plane: DataPlane, tokenizers: Tokenizers) -> None:
        self._cluster = cluster
        self._heads, self._stages, self._tokenizers = plane.heads, plane.stages, tokenizers
        self._dispatch = plane.ingress.dispatch
        self._results = plane.stages.models.check_results
        self._known: set[str] = set()
        plane.stages.requires_self_test = True

    async def run(self) -> None:
        """Test each pipeline once all its stages are loaded, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                event = self._cluster.changed.event
                there = self._heads.reports().keys()
                for pipeline in there - self._known:
                    nursery.start_soon(self._keep_tested, pipeline)
                self._known = set(there)
                await event.wait()

    async def _keep_tested(self, key: str) -> None:
        """A pipeline is untested again if its first stage is replaced, as when experts move."""
        await self._test(key)
        while await self._until(key, self._has_passed):
            if await self._until(key, self._is_untested):
                await self._test(key)

    async def _test(self, key: str) -> None:
        # Results are published in the first stage's report.
        if not (planned := await self._until(key, self._is_reported)):
            return
        conditions = self._conditions(*planned)
        if earlier := await self._results.get(conditions, SelfTestResult):
            self._stages.publish_test(key, passed=True, warning=earlier.warning)
            if not earlier.warning:
                return  # The cause of a warning may be gone, on any of the nodes.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._let_clients_in, key)
            self._stages.publish_testing(key, is_running=True)
            result = await self._run_test(key)
            self._stages.publish_testing(key, is_running=False)
            nursery.cancel_scope.cancel()
        if result is not None and result != earlier:
            await self._results.put(conditions, result)

    def _conditions(self, model: ModelPlan, pipeline: PipelinePlan) -> str:
        """The key for a result."""
        members, stages = self._cluster.members, []
        for stage in pipeline.stages:
            for rank in stage.ranks:
                software = member.record.software if (member := members.get(rank.node)) else ""
                stages.append((stage.start, stage.end, rank.node, rank.device, software))
        return key_of(model.spec.revision, model.variant_id, stages)

    async def _until(
        self, key: str, holds: Callable[[ModelPlan, PipelinePlan], bool]
    ) -> tuple[ModelPlan, PipelinePlan] | None:
        """Wait until something holds for a pipeline; None if it ends before."""
        while key in self._heads.reports():
            event = self._cluster.changed.event
            planned = self._cluster.plan.pipeline(key) if self._cluster.plan else None
            if planned is not None and holds(*planned):
                return planned
            await event.wait()
        return None

    def _is_reported(self, _model: ModelPlan, pipeline: PipelinePlan) -> bool:
        return head_report(pipeline, self._cluster.members) is not None

    def _has_passed(self, _model: ModelPlan, pipeline: PipelinePlan) -> bool:
        report = head_report(pipeline, self._cluster.members)
        return report is not None and not report.untested

    def _is_untested(self, _model: ModelPlan, pipeline: PipelinePlan) -> bool:
        report = head_report(pipeline, self._cluster.members)
        return report is not None and report.untested

    def _is_loaded(self, _model: ModelPlan, pipeline: PipelinePlan) -> bool:
        return self._heads.reports()[pipeline.id].kv is not None

    def _is_awaited(self, model: ModelPlan, pipeline: PipelinePlan) -> bool:
        members = self._cluster.members
        report = head_report(pipeline, members)
        if not (self._use_of(model).busy and report and report.untested and not report.warning):
            return False
        return not any(pipeline_status(each, members).ready for each in model.all_pipelines)

    def _use_of(self, model: ModelPlan) -> ModelUse:
        return self._cluster.model_uses().get(model.name, ModelUse())

    async def _let_clients_in(self, key: str) -> None:
        while await self._until(key, self._is_awaited):
            self._stages.publish_test(key, passed=True, warning="")
            await self._until(key, self._has_passed)

    async def _wait_for_pause(self, model: ModelPlan, pipeline: PipelinePlan) -> None:
        """Let requests go first, if the pipeline takes any."""
        with trio.move_on_after(MAX_DELAY_S):
            while report := head_report(pipeline, self._cluster.members):
                if report.untested and not self._is_awaited(model, pipeline):
                    return
                event, use = self._cluster.changed.event, self._use_of(model)
                with trio.move_on_at(math.inf if use.busy else use.used_at + IDLE_S) as idle:
                    await event.wait()
                if idle.cancelled_caught:
                    return

    async def _run_test(self, key: str) -> SelfTestResult | None:
        """Test and publish. None if the pipeline has ended."""
        failures = 0
        while planned := await self._until(key, self._is_loaded):
            await self._wait_for_pause(*planned)
            if not await self._until(key, self._is_loaded):
                break
            model, pipeline = planned
            try:
                tokenizer = await self._tokenizers.tokenizer(model.name)
                ask = partial(self._likeliest, model.name, pipeline)
                warning = await find_warning(ask, await tokenizer.probes())
            except CodeRefused as error:
                warning = f"this node could not test it: {error}"
            except (NetworkError, ModelError) as error:
                failures += 1
                # A first failure may only mean that a node was lost for a moment.
                if failures > 1:
                    log.error("pipeline %s cannot serve %s: %s", key, model.name, error)
                    reason = f"failed its self-test: {error}"
                    self._stages.publish_test(key, passed=False, warning=reason)
                    await trio.sleep(AGAIN_S)
                continue
            if warning:
                log.warning("%s is served, but %s", model.name, warning)
            self._stages.publish_test(key, passed=True, warning=warning)
            return SelfTestResult(warning)
        return None

    async def _likeliest(
        self, model: str, pipeline: PipelinePlan, prompts: Sequence[Tokens]
    ) -> list[Likeliest]:
        """The likeliest tokens after each prompt. Raises `NetworkError` if there is no answer."""
        attempts = [
            self._dispatch.open(secrets.token_hex(8), model, pipeline, len(prompt) + 1)
            for prompt in prompts
        ]
        try:
            for attempt, prompt in zip(attempts, prompts, strict=True):
                attempt.stays = True
                submission = Submission(
                    pipeline=pipeline.id,
                    request=attempt.name,
                    tokens=prompt,
                    generated=0,
                    max_new=1,
                    sampling=SamplingParams(temperature=0.0, logprobs=LIKELIEST),
                    eos=(),
                    timeout=TIMEOUT_S,
                )
                await self._dispatch.submit(attempt, submission)
            return [await _answer(attempt) for attempt in attempts]
        finally:
            for attempt in attempts:
                self._dispatch.close(attempt, cancel=True)


async def _answer(attempt: RequestAttempt) -> Likeliest:
    while True:
        output = await attempt.get()
        if output.failure is not None:
            raise NetworkError(output.failure.message)
        if output.logprobs:
            return tuple(output.logprobs[0].top)
