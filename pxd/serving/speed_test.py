"""Measures the time per token of the pipelines of models that prefer latency.

Clients' requests differ in context and in draft tokens, so they do not show whether a group is
faster than what it replaced. This test is the same for every pipeline. Other work only slows it
down, so the best of several rounds counts, and a round runs only while all nodes of the model are
idle. Pipelines take turns: two replicas may share a machine's memory bus.
"""

import logging
import math
import secrets
from itertools import pairwise, takewhile
from statistics import median_low

import trio

from pxd.cluster.pipeline_status import head_report, pipeline_status
from pxd.cluster.plans import ModelPlan, PipelinePlan
from pxd.control.inputs import timed_all_reduce_s
from pxd.p2p.network import NetworkError
from pxd.planning.grouping.latency import KEEP_GAIN, LINK_CHANGE
from pxd.planning.groups import ALL_REDUCES, has_group
from pxd.serving.cluster import Cluster
from pxd.serving.data_plane import DataPlane
from pxd.serving.pipeline.submission import Submission
from pxd.wire import SamplingParams

log = logging.getLogger("pxd.serving.speedtest")

PROMPT = tuple(range(16, 24))
MIN_TOKENS, MAX_TOKENS, ROUND_S = 8, 48, 1.0
"""A round ends after `ROUND_S`, with a number of tokens in this range."""
MIN_ROUNDS, MAX_ROUNDS, AGREEMENT = 4, 8, 1.05
SAMPLING = SamplingParams(temperature=0.0, presence_penalty=0.01)
"""A request with a penalty gets no draft tokens."""
POLL_S, TIMEOUT_S = 0.5, 300.0
PAUSE_S, DOUBT_PAUSE_S = 0.25, 2.0
"""Between the first `MIN_ROUNDS`, and between those that follow if these leave a doubt."""
SERVED_CHANGE, AGAIN_S = 1.3, 60.0
"""A group is tested again if its clients' tokens differ from its test by this factor, but only so
often: a long context or a draft model has that effect, too."""


def _is_enough(rounds: list[float], model: ModelPlan, pipeline: PipelinePlan) -> bool:
    """Whether the two best rounds agree, and a group has gained. Else the machines may be busy."""
    if not MIN_ROUNDS <= len(rounds) < MAX_ROUNDS:
        return len(rounds) >= MAX_ROUNDS
    best, second, *_ = sorted(rounds)
    timings = model.grouping.timings if model.grouping and has_group(pipeline.chain) else ()
    alone = (each.token_s for each in timings if each.token_s and not has_group(each.chain))
    return second <= AGREEMENT * best and best * KEEP_GAIN <= min(alone, default=math.inf)


def _known_s(model: ModelPlan, pipeline: PipelinePlan) -> float:
    """The result of an earlier test of a pipeline without a group; 0 if there is none."""
    timings = model.grouping.timings if model.grouping and not has_group(pipeline.chain) else ()
    return next((each.token_s for each in timings if each.chain == pipeline.chain), 0.0)


class SpeedTest:
    """Tests the pipelines that begin at this node, and publishes `StageReport.tested_token_s`."""

    def __init__(self, cluster: Cluster, plane: DataPlane) -> None:
        self._cluster = cluster
        self._heads, self._stages = plane.heads, plane.stages
        self._dispatch = plane.ingress.dispatch
        self._testing: set[str] = set()
        self._turn = trio.Lock()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                event = self._cluster.changed.event
                for key, (_, pipeline) in self._wanted().items():
                    if pipeline.head == self._cluster.me and key not in self._testing:
                        self._testing.add(key)
                        nursery.start_soon(self._keep_testing, key)
                await event.wait()

    def _wanted(self) -> dict[str, tuple[ModelPlan, PipelinePlan]]:
        """The pipelines that any node is to test, by id and in their order."""
        return {
            pipeline.id: (model, pipeline)
            for model in (self._cluster.plan.models if self._cluster.plan else ())
            if model.options.prefer == "latency" and not model.encoder
            for pipeline in model.pipelines
        }

    async def _keep_testing(self, key: str) -> None:
        token_s = links_s = served_s = again = 0.0
        while found := self._wanted().get(key):
            model, pipeline = found
            token_s = token_s or _known_s(model, pipeline)
            # Only new requests change what the head has measured.
            served = self._served_s(key)
            differs = max(served, token_s) > SERVED_CHANGE * min(served, token_s)
            is_in_doubt = served not in (0.0, served_s) and differs and trio.current_time() >= again
            has_new_links = abs(self._links_s(pipeline) - links_s) > LINK_CHANGE * token_s
            if not token_s or has_new_links or (is_in_doubt and has_group(pipeline.chain)):
                links_s = self._links_s(pipeline)
                token_s = await self._test(key)
                served_s, again = self._served_s(key), trio.current_time() + AGAIN_S
            self._stages.publish_speed(key, token_s)
            await trio.sleep(POLL_S)
        self._stages.publish_speed(key, 0.0)
        self._testing.discard(key)

    def _served_s(self, key: str) -> float:
        head = self._heads.reports().get(key)
        return head.metrics.token_s if head else 0.0

    def _links_s(self, pipeline: PipelinePlan) -> float:
        """What the all-reduces of a token take, by the times of the links."""
        return sum(
            ALL_REDUCES * (s.end - s.start) * timed_all_reduce_s(s, self._cluster.members)
            for s in pipeline.stages
        )

    async def _test(self, key: str) -> float:
        """Seconds per token; 0 if the pipeline has left the plan."""
        rounds: list[float] = []
        while found := self._wanted().get(key):
            async with self._turn:
                seconds = await self._round(*found) if self._is_idle(*found) else 0.0
            rounds += [seconds] if seconds else []
            if _is_enough(rounds, *found):
                times = ", ".join(f"{each * 1e3:.1f}" for each in rounds)
                log.info("speed test of %s: %s ms a token", found[0].name, times)
                return min(rounds)
            await trio.sleep(DOUBT_PAUSE_S if seconds and len(rounds) >= MIN_ROUNDS else PAUSE_S)
        return 0.0

    def _is_idle(self, model: ModelPlan, pipeline: PipelinePlan, own: int = 0) -> bool:
        """Whether the pipeline is ready and has its turn, and the model's nodes neither load
        anything nor run more than `own` requests."""
        members, plan = self._cluster.members, self._cluster.plan
        if plan is None or not pipeline_status(pipeline, members).ready:
            return False
        if sum(each.running + each.waiting for each in self._heads.reports().values()) > own:
            return False
        nodes = {node for line in model.all_pipelines for node in line.nodes}
        near = [line for each in plan.models for line in each.all_pipelines if line.nodes & nodes]
        earlier = {*takewhile(lambda key: key != pipeline.id, self._wanted())}
        for line in near:
            if pipeline_status(line, members).is_starting:
                return False
            if (head := head_report(line, members)) and pipeline_status(line, members).ready:
                is_busy = line.head != self._cluster.me and members[line.head].record.running
                if is_busy or (line.id in earlier and not head.tested_token_s):
                    return False
        live = (members[node] for node in nodes & members.keys() if members[node].live)
        return not any(each.state == "loading" for member in live for each in member.record.stages)

    async def _round(self, model: ModelPlan, pipeline: PipelinePlan) -> float:
        """The median seconds between tokens; 0 if a client came, or the request failed."""
        name = secrets.token_hex(8)
        attempt = self._dispatch.open(name, model.name, pipeline, len(PROMPT) + MAX_TOKENS)
        submission = Submission(
            pipeline=pipeline.id,
            request=attempt.name,
            tokens=PROMPT,
            generated=0,
            max_new=MAX_TOKENS,
            sampling=SAMPLING,
            eos=(),
            timeout=TIMEOUT_S,
        )
        arrivals: list[tuple[float, int]] = []
        try:
            with trio.move_on_after(TIMEOUT_S):
                await self._dispatch.submit(attempt, submission)
                while self._is_idle(model, pipeline, own=1):
                    output = await attempt.get()
                    if output.failure is not None:
                        raise NetworkError(output.failure.message)
                    if not output.tokens:
                        continue
                    arrivals.append((attempt.arrived, len(output.tokens)))
                    is_over = attempt.arrived >= arrivals[0][0] + ROUND_S
                    if sum(count for _, count in arrivals) >= (
                        MIN_TOKENS if is_over else MAX_TOKENS
                    ):
                        gaps = [(b - a) / count for (a, _), (b, count) in pairwise(arrivals)]
                        return max(median_low(gaps or [0.0]), 1e-6)
        except NetworkError as error:
            log.info("the speed of pipeline %s could not be tested: %s", pipeline.id, error)
        finally:
            self._dispatch.close(attempt, cancel=True)
        return 0.0
