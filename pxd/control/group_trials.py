"""Follows, on the leader, how the pipelines of a model with groups do.

What their speed tests found, and which groups failed, is kept in the plan, so a new leader knows
it. `pxd/planning/grouping/latency.py` draws the conclusions.
"""

import hashlib
import math
from collections import Counter
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from pxd.cluster.pipeline_status import (
    Members,
    head_report,
    pipeline_status,
    stage_report,
)
from pxd.cluster.plans import ModelPlan, PipelinePlan
from pxd.control.inputs import chains_before
from pxd.planning.grouping.candidates import Candidates
from pxd.planning.grouping.goal import TESTING, WAITING, GroupingGoal
from pxd.planning.grouping.latency import KEEP_GAIN, LINK_CHANGE, links_seconds
from pxd.planning.grouping.timings import (
    MAX_FAILURE,
    MAX_TIMINGS,
    Layout,
    PipelineTiming,
    layout_of,
)
from pxd.planning.groups import devices_of, has_group
from pxd.planning.model import Chain
from pxd.planning.result import PlanInputs

REJOIN_S = 15.0
"""How long a device that a group has lost must be back to join one again."""
FAILED_S = 3.0
"""How long a group may have a failed rank before it is given up."""
MAX_BREAKS = 3
"""So often a group may break before it gives up a backend for TLS."""
RETRY_S = 120.0
"""When a group is tried again that failed, or that had been faster before: its machines may only
have been busy. Like `REJOIN_S`, it doubles each time."""
FORGET_S = 6 * 3600.0
"""When a group that did not gain is tried again, though its links are the same. It doubles up to a
week: with tight memory, requests wait while a trial loads."""
NOISE = 0.03
"""A test that differs less from the last one is not worth a new plan."""


class GroupTrials:
    """Makes the `GroupingGoal` of one model. `due` is when that changes by itself."""

    def __init__(self) -> None:
        self.due = math.inf
        self._now = 0.0
        self._since: dict[object, float] = {}
        """When each condition that is waited out began."""
        self._lasting: dict[object, float] = {}
        """Those that still hold."""
        self._losses, self._retries = Counter[str](), Counter[Layout]()
        self._last_loss = -math.inf
        self._away: set[str] = set()
        """The devices that groups have lost, until they have been back for long enough."""

    def goal(
        self, inputs: PlanInputs, current: ModelPlan | None, members: Members, now: float
    ) -> GroupingGoal:
        """`current` is the same variant of the model in the plan in force."""
        self._now, self.due, self._lasting = now, math.inf, {}
        there = {offer.id for offer in inputs.offers}
        chains = chains_before(current) if current else ()
        timings = self._timings(inputs, current, members) if current else ()
        lines = current.pipelines if current else ()
        timed = {layout_of(each.chain) for each in timings}
        untimed = (line for line in lines if layout_of(line.chain) not in timed)
        waits = ""
        if any(not there >= devices_of(chain) for chain in chains) or any(
            pipeline_status(line, members).is_starting for line in lines
        ):
            waits = WAITING
        elif any(pipeline_status(line, members).ready for line in untimed):
            waits = TESTING
        unsteady = self._unsteady(chains, there)
        self._since = self._lasting
        return GroupingGoal(
            timings=timings,
            live=True,
            waits=waits,
            unsteady=unsteady,
            names={node: member.record.name for node, member in members.items()},
        )

    def _has_lasted(self, condition: object, seconds: float) -> bool:
        """Note that a condition holds; return whether it has for so long."""
        began = self._lasting[condition] = self._since.get(condition, self._now)
        if self._now < began + seconds:
            self.due = min(self.due, began + seconds)
        return self._now >= began + seconds

    def _unsteady(self, chains: Iterable[Chain], there: set[str]) -> frozenset[str]:
        ranks = {device for chain in chains if has_group(chain) for device in devices_of(chain)}
        if lost := ranks - there - self._away:
            if self._now > self._last_loss + FORGET_S / 6:
                self._losses.clear()
            self._losses.update(lost)
            self._last_loss = self._now
        self._away = {
            device
            for device in self._away | lost
            if device not in there
            or not self._has_lasted(device, _doubled(REJOIN_S, self._losses[device], 600.0))
        }
        return frozenset(self._away & there)

    def _timings(
        self, inputs: PlanInputs, current: ModelPlan, members: Members
    ) -> tuple[PipelineTiming, ...]:
        """The plan's tests and failures that still count, and what its pipelines add to them."""
        running = {layout_of(line.chain) for line in current.pipelines}
        valid = [
            timing
            for timing in (current.grouping.timings if current.grouping else ())
            if self._is_valid(timing, inputs, runs=layout_of(timing.chain) in running)
        ]
        tests = {layout_of(each.chain): each for each in valid if not each.failure}
        failures = {layout_of(each.chain): each for each in valid if each.failure}
        for line in current.pipelines:
            layout, blank = layout_of(line.chain), _blank_timing(line, inputs)
            is_whole = bool(blank.setup) and not pipeline_status(line, members).lost
            if is_whole and has_group(line.chain) and (why := self._failure(line, members)):
                failures[layout] = replace(blank, failure=why[:MAX_FAILURE])
            if is_whole and (head := head_report(line, members)) and head.tested_token_s:
                seconds = min(head.tested_token_s, 1e6)
                tests[layout] = _after_test(tests.get(layout), blank, seconds, inputs)
            elif has_group(line.chain):
                tests.pop(layout, None)  # It gets a new trial.
        found = [*tests.values(), *failures.values()]
        kept = sorted(found, key=lambda each: layout_of(each.chain) in running)[-MAX_TIMINGS:]
        return tuple(timing for timing in found if timing in kept)

    def _is_valid(self, timing: PipelineTiming, inputs: PlanInputs, *, runs: bool) -> bool:
        """A group that was given up is forgotten after a pause, or when its links get faster."""
        if timing.failure or (has_group(timing.chain) and not runs):
            layout = layout_of(timing.chain)
            if self._has_lasted(timing, _pause_s(timing, self._retries[layout] + 1)):
                self._retries[layout] += 1
                return False
            if timing.links_s - _links_s(timing, inputs) > LINK_CHANGE * timing.token_s:
                return False
        return _setup(timing.chain, inputs) in ("", timing.setup)

    def _failure(self, line: PipelinePlan, members: Members) -> str:
        """Why a pipeline's groups are to be given up; empty if they are not."""
        # Whatever is wrong may come from a node that is about to be declared dead.
        if any(member.state == "suspect" for member in members.values()):
            return ""
        state = pipeline_status(line, members)
        if "failed" in state.states and self._has_lasted(("failed", line.id), FAILED_S):
            return next(each.detail for each in state.unready if each.state == "failed")
        for stage in (stage for stage in line.stages if stage.collective != "tls"):
            first = stage_report(members[stage.node].record, line.id, stage.device)
            if first is not None and first.breaks >= MAX_BREAKS:
                return f"it broke {first.breaks} times"
        return ""


def _blank_timing(line: PipelinePlan, inputs: PlanInputs) -> PipelineTiming:
    """Without a result yet."""
    collective = min((stage.collective for stage in line.stages), key=lambda kind: kind == "tls")
    return PipelineTiming(line.chain, collective=collective, setup=_setup(line.chain, inputs))


def _after_test(
    old: PipelineTiming | None, blank: PipelineTiming, seconds: float, inputs: PlanInputs
) -> PipelineTiming:
    if old is not None:
        # Noise only slows a test down. But a group must go on paying.
        highest = old.token_s * (1 + NOISE) if has_group(blank.chain) else math.inf
        if old.token_s * (1 - NOISE) <= seconds <= highest:
            return old
    best_s = min(seconds, old.best_s if old else seconds)
    links_s = min(_links_s(blank, inputs), seconds)
    return replace(blank, token_s=seconds, best_s=best_s, links_s=links_s)


def _pause_s(timing: PipelineTiming, times: int) -> float:
    """How long until a group is tried again that has been given up so many times."""
    has_failed = timing.failure and timing.collective == "tls"
    if has_failed or timing.token_s > timing.best_s * KEEP_GAIN:
        return _doubled(RETRY_S, times, FORGET_S)
    return _doubled(FORGET_S, times, 28 * FORGET_S)


def _doubled(seconds: float, times: int, limit: float) -> float:
    return min(seconds * 2.0 ** min(max(times - 1, 0), 16), limit)


def _links_s(timing: PipelineTiming, inputs: PlanInputs) -> float:
    """Its `links_s` over the present links; infinite if these do not allow its groups."""
    without_backends = devices_of(timing.chain) if timing.collective == "tls" else frozenset()
    groups = Candidates(inputs, {}, without_backends, untimed=True).groups_of(timing.chain)
    return math.inf if groups is None else links_seconds(timing.chain, groups, inputs)


def _setup(chain: Chain, inputs: PlanInputs) -> str:
    """For `PipelineTiming.setup`; empty while a device is away."""
    devices = devices_of(chain)
    found = sorted((o.id, o.kind, o.executor, o.software) for o in inputs.offers if o.id in devices)
    digest = hashlib.sha256(msgspec.msgpack.encode(found)).hexdigest()[:16]
    return digest if len(found) == len(devices) else ""
