"""Tests a new pipeline with a few prompts, unless the same one has passed before.

It asks the model how plain sentences end. A sound model ranks the right token among the likeliest.
With damaged weights, or with the wrong configuration or tokenizer, that token can rank anywhere.
The requests are ordinary ones, so they also test all stages and the links between them.

A pipeline takes over from another only after its test. But clients never wait for one: if nothing
else serves them, they go first, and show by themselves whether the pipeline can answer at all.
Only an update of a model's files is always tested first, since the old ones return if it fails.

Each pipeline whose head is on this node has one task, `_keep_tested`. Results are stored, and
published in the first stage's report. `passed` there means only that the pipeline takes requests: a
model that answers badly passes with a warning.
"""

import logging
import math
import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio

from pxd.chat.probes import ProbePrompts
from pxd.cluster.demand import ModelUse
from pxd.cluster.pipeline_status import head_report, pipeline_status
from pxd.cluster.plans import ModelPlan, PipelinePlan
from pxd.models.errors import ModelError, RemoteCodeRefused
from pxd.p2p.network import NetworkError
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.data_plane import DataPlane
from pxd.serving.model_manager.check_results import SelfTestResult, make_cache_key
from pxd.serving.model_manager.tokenizers import Tokenizers
from pxd.serving.pipeline.submission import SELF_TEST_CLIENT, Submission
from pxd.serving.requests.attempt import RequestAttempt
from pxd.wire import SamplingParams

log = logging.getLogger(__name__)

RETRY_S = 10.0
TIMEOUT_S = 300.0
IDLE_S = 5.0
MAX_DELAY_S = 1800.0
"""A serving pipeline is tested after `IDLE_S` without requests, or after `MAX_DELAY_S`."""
TOP_K = 10
"""A prediction is right if the expected token is among this many top tokens."""
MIN_ACCURACY = 0.75
"""The share of the predictions that must be right."""

NOISE_WARNING = (
    "its output looks like noise: it cannot complete simple sentences. The weights may be "
    "damaged, or may not match the configuration or the tokenizer"
)

OVERCONFIDENCE_WARNING = (
    "its predictions are implausibly confident. The weights after its last layer may be damaged"
)
MAX_LOGPROB_SPAN = 12.0
"""A model is too confident if, after every prompt, the log probabilities of its `TOP_K` tokens
span more than this. None of six intact models came above 4.3."""

Tokens = tuple[int, ...]
TopLogprobs = tuple[tuple[int, float], ...]
"""The likeliest tokens with their log probabilities, the likeliest first."""
Predict = Callable[[Sequence[Tokens]], Awaitable[list[TopLogprobs]]]


async def find_warning(predict: Predict, probes: ProbePrompts) -> str:
    """Say what looks wrong with a model; empty if nothing does. `predict` returns the likeliest
    tokens after each prompt."""
    if not probes.sentences and not probes.answers:
        return ""  # An encoder writes nothing. Its executor has tried it when it loaded.
    predictions = await predict([probe.before for probe in probes.sentences])
    if _is_accurate(predictions, [probe.token for probe in probes.sentences]):
        min_logprob_span = min(_logprob_span(top) for top in predictions)
        return OVERCONFIDENCE_WARNING if min_logprob_span > MAX_LOGPROB_SPAN else ""

    # A chat-only model may fail on plain sentences, so it gets a second chance with chat answers.
    # Its confidence is not checked, as it may rightly be very sure of these.
    predictions = await predict([probe.before for probe in probes.answers])
    if _is_accurate(predictions, [probe.token for probe in probes.answers]):
        return ""
    return NOISE_WARNING


def _is_accurate(predictions: Sequence[TopLogprobs], expected_tokens: Sequence[int]) -> bool:
    num_correct = sum(
        1 for token, top in zip(expected_tokens, predictions, strict=True) if token in dict(top)
    )
    return num_correct >= MIN_ACCURACY * len(expected_tokens)


def _logprob_span(top: TopLogprobs) -> float:
    _, highest = top[0]
    _, lowest = top[-1]
    return highest - lowest


class SelfTest:
    """Tests the pipelines that begin at this node. Creating it makes new ones wait for a test."""

    def __init__(self, cluster: Cluster, plane: DataPlane, tokenizers: Tokenizers) -> None:
        self._cluster = cluster
        self._heads = plane.heads
        self._stages = plane.stages
        self._tokenizers = tokenizers
        self._dispatch = plane.ingress.dispatch
        self._judge = plane.stages.models.judge_update
        self._results = plane.stages.models.check_results
        self._watched_pipeline_ids: set[str] = set()
        plane.stages.requires_self_test = True

    async def run(self) -> None:
        """Test each pipeline once all its stages are loaded, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                event = self._cluster.changed.event
                pipeline_ids = self._heads.reports().keys()
                for pipeline_id in pipeline_ids - self._watched_pipeline_ids:
                    nursery.start_soon(self._keep_tested, pipeline_id)
                self._watched_pipeline_ids = set(pipeline_ids)
                await event.wait()

    async def _keep_tested(self, pipeline_id: str) -> None:
        """Test a pipeline, and again whenever its first stage is replaced, as when experts move."""
        await self._test_unless_cached(pipeline_id)
        while await self._wait_until(pipeline_id, self._has_passed):
            if await self._wait_until(pipeline_id, self._is_untested):
                await self._test_unless_cached(pipeline_id)

    async def _test_unless_cached(self, pipeline_id: str) -> None:
        """Publish any stored result, and run the test unless that result had no warning."""
        # Results are published in the first stage's report.
        if not (planned := await self._wait_until(pipeline_id, self._is_reported)):
            return
        key = self._result_key(*planned)
        stored = await self._results.get(key, SelfTestResult)
        model, _ = planned
        if stored and not self._is_update(model):
            self._stages.publish_test(pipeline_id, passed=True, warning=stored.warning)
            if not stored.warning:
                return
            # Test again, because the cause of the warning may have been fixed.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._admit_waiting_requests, pipeline_id)
            self._stages.publish_testing(pipeline_id, is_running=True)
            result = await self._run_test(pipeline_id)
            self._stages.publish_testing(pipeline_id, is_running=False)
            nursery.cancel_scope.cancel()
        if result is not None and result != stored:
            await self._results.put(key, result)

    def _result_key(self, model: ModelPlan, pipeline: PipelinePlan) -> str:
        """Return the key of a stored result, from the model, the stages and their software."""
        members = self._cluster.members
        stages = []
        for stage in pipeline.stages:
            member = members.get(stage.node)
            software = member.record.software if member else ""
            stages.append((stage.start, stage.end, stage.node, stage.device, software))
        return make_cache_key(model.spec.revision, model.variant_id, stages)

    async def _wait_until(
        self, pipeline_id: str, condition: Callable[[ModelPlan, PipelinePlan], bool]
    ) -> tuple[ModelPlan, PipelinePlan] | None:
        """Wait until `condition` holds, and return its arguments; None if the pipeline ends."""
        while pipeline_id in self._heads.reports():
            event = self._cluster.changed.event
            planned = self._cluster.plan.pipeline(pipeline_id) if self._cluster.plan else None
            if planned is not None and condition(*planned):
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
        # A head reports its KV usage only while all its stages are ready.
        return self._heads.reports()[pipeline.id].kv is not None

    def _is_awaited(self, model: ModelPlan, pipeline: PipelinePlan) -> bool:
        """Return whether requests need this untested pipeline because no other one is ready."""
        members = self._cluster.members
        report = head_report(pipeline, members)
        has_requests = self._get_usage(model).is_busy
        # A pipeline that has failed its test is `untested` too, but has a warning.
        awaits_test = report is not None and report.untested and not report.warning
        if not (has_requests and awaits_test) or self._is_update(model):
            return False
        return not any(pipeline_status(other, members).is_ready for other in model.all_pipelines)

    def _is_update(self, model: ModelPlan) -> bool:
        """Whether the test decides if these files replace others. Requests then wait for it."""
        entry = self._cluster.model_settings.entry_of(model.name)
        return entry is not None and entry.next == model.spec.revision

    def _get_usage(self, model: ModelPlan) -> ModelUse:
        return self._cluster.model_uses().get(model.name, ModelUse())

    async def _admit_waiting_requests(self, pipeline_id: str) -> None:
        """Mark the pipeline as passed ahead of its test whenever requests wait for it."""
        while await self._wait_until(pipeline_id, self._is_awaited):
            self._stages.publish_test(pipeline_id, passed=True, warning="")
            await self._wait_until(pipeline_id, self._has_passed)

    async def _wait_until_idle(self, model: ModelPlan, pipeline: PipelinePlan) -> None:
        """Let requests go first, if the pipeline takes any."""
        with trio.move_on_after(MAX_DELAY_S):
            while report := head_report(pipeline, self._cluster.members):
                if report.untested and not self._is_awaited(model, pipeline):
                    return
                event = self._cluster.changed.event
                use = self._get_usage(model)
                with trio.move_on_at(math.inf if use.is_busy else use.used_at + IDLE_S) as idle:
                    await event.wait()
                if idle.cancelled_caught:
                    return

    async def _run_test(self, pipeline_id: str) -> SelfTestResult | None:
        """Run the test until it has a result, and publish that; None if the pipeline ends first."""
        num_failures = 0
        while planned := await self._wait_until(pipeline_id, self._is_loaded):
            await self._wait_until_idle(*planned)
            # A stage may have gone during the pause.
            if not await self._wait_until(pipeline_id, self._is_loaded):
                break
            model, pipeline = planned
            try:
                tokenizer = await self._tokenizers.tokenizer(model.name)
                predict = partial(self._predict_top_tokens, model.name, pipeline)
                warning = await find_warning(predict, await tokenizer.probes())
            except RemoteCodeRefused as error:
                warning = f"this machine could not test it: {error}"
            except (NetworkError, ModelError) as error:
                num_failures += 1
                # A first failure may only mean that a node was lost for a moment.
                if num_failures > 1:
                    log.error("pipeline %s cannot serve %s: %s", pipeline_id, model.name, error)
                    reason = f"failed its self-test: {error}"
                    if not await self._judge(model, reason, has_answered=False):
                        return None
                    self._stages.publish_test(pipeline_id, passed=False, warning=reason)
                    await trio.sleep(RETRY_S)
                continue
            if not await self._judge(model, warning, has_answered=True):
                return None
            if warning:
                log.warning("%s is served, but %s", model.name, warning)
            self._stages.publish_test(pipeline_id, passed=True, warning=warning)
            return SelfTestResult(warning)
        return None

    async def _predict_top_tokens(
        self, model: str, pipeline: PipelinePlan, prompts: Sequence[Tokens]
    ) -> list[TopLogprobs]:
        """Return the likeliest tokens after each prompt. Raises `NetworkError` if there is no
        answer."""
        attempts = [
            self._dispatch.open_attempt(secrets.token_hex(8), model, pipeline, len(prompt) + 1)
            for prompt in prompts
        ]
        try:
            for attempt, prompt in zip(attempts, prompts, strict=True):
                # The test is about this pipeline, so it must not fail over to another.
                attempt.can_fail_over = False
                submission = Submission(
                    pipeline=pipeline.id,
                    request=attempt.name,
                    tokens=prompt,
                    generated=0,
                    max_new=1,
                    sampling=SamplingParams(temperature=0.0, logprobs=TOP_K),
                    eos=(),
                    timeout=TIMEOUT_S,
                    client=SELF_TEST_CLIENT,
                )
                await self._dispatch.submit(attempt, submission)
            return [await _receive_top_tokens(attempt) for attempt in attempts]
        finally:
            for attempt in attempts:
                self._dispatch.close_attempt(attempt, cancel=True)


async def _receive_top_tokens(attempt: RequestAttempt) -> TopLogprobs:
    """Wait for the top tokens of an attempt, skipping heartbeats. Raises `NetworkError`."""
    while True:
        output = await attempt.get()
        if output.failure is not None:
            raise NetworkError(output.failure.message)
        if output.logprobs:
            return tuple(output.logprobs[0].top)
