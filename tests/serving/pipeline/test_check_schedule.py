"""When stages check themselves, and what follows from a failed check."""

import struct

import pytest
import trio
from trio.testing import MockClock

from pxd.cluster.member_list import Member
from pxd.executors.protocol import Baseline, ProbeResult
from pxd.serving.fault_log import SHOWN_S
from pxd.serving.pipeline.check_schedule import INTERVAL_S, CheckSchedule
from pxd.serving.requests.generation import GenerationFailed
from pxd.serving.status.view import node_views
from pxd.wire import NackCode, Step
from tests.serving.harness import ServingCluster
from tests.serving.pipeline.test_executor_trouble import Frail
from tests.serving.test_serving import NAMES, ask, expected


@pytest.mark.parametrize("seconds", [0.01, 0.4, 5.0])
@pytest.mark.parametrize("offloads", [False, True])
def test_checks_take_less_than_a_hundredth_of_the_time(seconds: float, offloads: bool) -> None:
    schedule, checks, duration = CheckSchedule(0), 0, 20_000
    for now in range(duration):
        schedule.offloaded(now) if offloads else schedule.used()
        if schedule.begin(now):
            schedule.done(now, seconds)
            checks += 1
    assert checks * seconds < 0.01 * duration
    assert checks >= 0.99 * duration / max(INTERVAL_S, 150 * seconds)


def test_a_node_that_stops_checks_what_it_has_offloaded_at_once() -> None:
    schedule = CheckSchedule(0)
    schedule.offloaded(1)
    assert not schedule.begin(1)
    schedule.hurry()
    assert schedule.begin(1)
    schedule.offloaded(2)
    for now in (2, 3):
        assert schedule.has_unchecked_blocks
        schedule.done(now, 1)
        assert schedule.begin(now) == (now == 2)
    assert not schedule.has_unchecked_blocks


class Failing(Frail):
    fails = False

    def code_for(self, step: Step) -> NackCode | None:
        return "executor-failed" if step.rows and self.fails else None


async def test_failing_steps_restart_only_an_executor_that_fails_its_check(
    clock: MockClock,
) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        node = cluster.nodes["b"]
        node.executor_type = Failing
        await cluster.ready(cluster.publish(*NAMES))
        [executor] = node.executors
        await trio.sleep(2 * INTERVAL_S)
        assert executor.checks == 0
        executor.fails = True  # type: ignore[attr-defined]
        with pytest.raises(GenerationFailed):
            await ask(cluster.nodes["a"], "hello")
        assert (executor.checks > 0, len(node.executors)) == (True, 1)
        executor.fault = "CUDA error"
        assert (await ask(cluster.nodes["a"], "hello"))[0] == expected("hello", 20, 3)
        assert len(node.executors) == 2


async def test_a_faulty_node_is_named_and_replaced_if_a_restart_does_not_help(
    clock: MockClock,
) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        node, member = cluster.nodes["b"], cluster.members["b"]
        await cluster.ready(cluster.publish(*NAMES))
        for count in (1, 2):
            assert not member.record.quarantined
            await ask(cluster.nodes["a"], "hello")
            session = cluster.nodes["c"].executors[0]._session
            node.executors[-1].fault = "a weight changed in memory"
            await trio.sleep(INTERVAL_S + 5)
            assert len(node.executors) == count + 1
            assert cluster.nodes["c"].executors[0]._session != session
            metrics = cluster.nodes["a"].plane.metrics().decode()
            assert f'pxd_faults{{kind="self-check",model_name="sums",node="b"}} {count}' in metrics
        assert member.record.quarantined
        await trio.sleep(SHOWN_S / 2)
        members = {"b": Member(member.record, "alive", 0.0, 1)}
        [view] = node_views(members, 0, own_id="a", routes={}, refused="")
        assert "2 times lately: its executor failed a self-check: a weight" in view.problem
        await trio.sleep(SHOWN_S / 2)
        assert not member.record.faults


async def test_a_new_process_must_compute_what_the_first_one_did(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        node, member = cluster.nodes["a"], cluster.members["a"]
        node.baseline = Baseline(0, ProbeResult(struct.pack("<2f", 1, 1)))
        plan = cluster.publish("a")
        await cluster.ready(plan)
        await ask(node, "hello")
        node.baseline = Baseline(0, ProbeResult(struct.pack("<2f", 1, 2)))
        node.executors[0].fault = "another result"
        await cluster.until(lambda: member.record.quarantined)
        assert "than before its restart" in member.record.stages[0].reason
        node.stages.reset_failures()
        await cluster.ready(plan)
