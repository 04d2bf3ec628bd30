"""Measures the time per token of the pipelines of models that prefer latency.

Clients' requests differ in context and in draft tokens, so they do not show whether a group is
faster than what it replaced. This test is the same for every pipeline, and runs only while its
nodes are idle. Noise only slows it down, so the best of several rounds counts.
"""

import logging
import math
import secrets
from itertools import pairwise
from statistics import median_low

import trio

from pxd.cluster.plans import ModelPlan, PipelinePlan
from pxd.p2p.network import NetworkError
from pxd.planning.grouping.latency import KEEP_GAIN
from pxd.planning.groups import has_group
from pxd.serving.cluster import Cluster
from pxd.serving.data_plane import DataPlane
from pxd.serving.pipeline.submission import Submission
from pxd.serving.readiness import readiness
from pxd.wire import SamplingParams

log = logging.getLogger("pxd.serving.speedtest")

PROMPT = tuple(range(16, 32))
TOKENS, ROUNDS, MAX_ROUNDS = 10, 3, 8
SAMPLING = SamplingParams(temperature=0.0, presence_penalty=0.01)
"""A request with a penalty gets no draft tokens."""
POLL_S, TIMEOUT_S = 0.5, 300.0
PAUSE_S, DOUBT_PAUSE_S = 1.0, 4.0
"""Between the first `ROUNDS`, and between those that follow if these leave a doubt."""
AGAIN_S, SELDOM_S = 30.0, 300.0
"""A group is tested again after use, but only so often. So it must be slower for more than a
minute before it counts as slower, unless its links have changed. Other pipelines are tested again
seldom, in case the machines were busy before."""
SLOWER, LINK_CHANGE = 1.1, 1.5


def _is_enough(rounds: list[float], model: ModelPlan, pipeline: PipelinePlan) -> bool:
    """Whether the two best rounds agree, and a group has gained. Else the machines may be busy."""
    if not ROUNDS <= len(rounds) < MAX_ROUNDS:
        return len(rounds) >= MAX_ROUNDS
    best, second, *_ = sorted(rounds)
    timings = model.grouping.timings if model.grouping and has_group(pipeline.chain) else ()
    alone = (each.token_s for each in timings if each.token_s and not has_group(each.chain))
    return second <= SLOWER * best and best * KEEP_GAIN <= min(alone, default=math.inf)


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
                for key in self._wanted().keys() - self._testing:
                    self._testing.add(key)
                    nursery.start_soon(self._keep_testing, key)
                await event.wait()

    def _wanted(self) -> dict[str, tuple[ModelPlan, PipelinePlan]]:
        return {
            pipeline.id: (model, pipeline)
            for model in (self._cluster.plan.models if self._cluster.plan else ())
            if model.options.prefer == "latency" and not model.encoder
            for pipeline in model.pipelines
            if pipeline.head == self._cluster.me
        }

    async def _keep_testing(self, key: str) -> None:
        rounds: list[float] = []
        due, tested_link_s, is_done, is_in_doubt = 0.0, 0.0, False, False
        while found := self._wanted().get(key):
            model, pipeline = found
            link_s = self._link_s(pipeline)
            if max(link_s, tested_link_s) > LINK_CHANGE * min(link_s, tested_link_s):
                rounds, due, tested_link_s, is_done = [], 0.0, link_s, False
            is_idle = self._is_idle(pipeline)
            head = self._heads.reports().get(key)
            is_in_doubt |= head is not None and head.running > 0
            if is_idle and trio.current_time() >= due and (not is_done or is_in_doubt):
                async with self._turn:
                    seconds = await self._round(model.name, pipeline)
                if seconds:
                    rounds = [*(rounds[1 - ROUNDS :] if is_done else rounds), seconds]
                    is_done = is_done or _is_enough(rounds, model, pipeline)
                    is_in_doubt = is_done and seconds > SLOWER * min(rounds)
                pause = PAUSE_S if len(rounds) < ROUNDS else DOUBT_PAUSE_S
                again = AGAIN_S if has_group(pipeline.chain) else SELDOM_S
                due = trio.current_time() + (again if is_done else pause)
            if is_done:
                self._stages.publish_speed(key, min(rounds))
            await trio.sleep(POLL_S)
        self._stages.publish_speed(key, 0.0)
        self._testing.discard(key)

    def _link_s(self, pipeline: PipelinePlan) -> float:
        """The time of an all-reduce between this node and the slowest other rank."""
        ranks = {r.node for stage in pipeline.stages if stage.other_ranks for r in stage.ranks}
        links = self._cluster.record.links
        return max((link.group.median for link in links if link.peer in ranks), default=0.0)

    def _is_idle(self, pipeline: PipelinePlan, own: int = 0) -> bool:
        """Whether the pipeline is ready, and its nodes neither load anything nor run more than
        `own` requests."""
        members, plan = self._cluster.members, self._cluster.plan
        if plan is None or not readiness(pipeline, members).ready:
            return False
        if sum(each.running + each.waiting for each in self._heads.reports().values()) > own:
            return False
        lines = (line for model in plan.models for line in model.all_pipelines)
        heads = {line.head for line in lines if line.nodes & pipeline.nodes} - {self._cluster.me}
        reports = (report for node in pipeline.nodes for report in members[node].record.stages)
        return not any(report.state == "loading" for report in reports) and not any(
            members[head].record.running for head in heads & members.keys() if members[head].live
        )

    async def _round(self, model: str, pipeline: PipelinePlan) -> float:
        """The median seconds between tokens; 0 if a client came, or the request failed."""
        attempt = self._dispatch.open(secrets.token_hex(8), model, pipeline, len(PROMPT) + TOKENS)
        submission = Submission(
            pipeline=pipeline.id,
            request=attempt.name,
            tokens=PROMPT,
            generated=0,
            max_new=TOKENS,
            sampling=SAMPLING,
            eos=(),
            timeout=TIMEOUT_S,
        )
        arrivals: list[tuple[float, int]] = []
        try:
            with trio.move_on_after(TIMEOUT_S):
                await self._dispatch.submit(attempt, submission)
                while self._is_idle(pipeline, own=1):
                    output = await attempt.get()
                    if output.failure is not None:
                        raise NetworkError(output.failure.message)
                    if output.tokens:
                        arrivals.append((attempt.arrived, len(output.tokens)))
                    if sum(count for _, count in arrivals) >= TOKENS:
                        gaps = [(b - a) / count for (a, _), (b, count) in pairwise(arrivals)]
                        return max(median_low(gaps or [0.0]), 1e-6)
        except NetworkError as error:
            log.info("the speed of pipeline %s could not be tested: %s", pipeline.id, error)
        finally:
            self._dispatch.close(attempt, cancel=True)
        return 0.0
