"""When stages check themselves, and what follows from a failed check."""

import struct

import pytest
import trio
from trio.testing import MockClock

from pxd.admin.status.view import node_views
from pxd.cluster.membership.member_list import Member
from pxd.executors.protocol import ProbeResult
from pxd.serving.cluster_state.fault_log import RETENTION_S
from pxd.serving.requests.generation import GenerationFailed
from pxd.stages.stage_life import CHECK_EVERY_S
from pxd.wire import NackCode, Step
from tests.serving.harness import ServingCluster
from tests.serving.pipeline.frail_executor import Frail
from tests.serving.prompts import NAMES, ask, expected


class Failing(Frail):
    fails = False

    def code_for(self, step: Step) -> NackCode | None:
        return "executor-failed" if step.rows and self.fails else None


@pytest.mark.slow
async def test_failing_steps_restart_only_an_executor_that_fails_its_check(
    clock: MockClock,
) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        node = cluster.nodes["b"]
        node.executor_type = Failing
        await cluster.ready(cluster.publish(*NAMES))
        [executor] = node.executors
        await trio.sleep(2 * CHECK_EVERY_S)
        assert executor.checks == 0
        executor.fails = True  # type: ignore[attr-defined]
        with pytest.raises(GenerationFailed):
            await ask(cluster.nodes["a"], "hello")
        assert (executor.checks > 0, len(node.executors)) == (True, 1)
        executor.fault = "CUDA error"
        assert (await ask(cluster.nodes["a"], "hello"))[0] == expected("hello", 20, 3)
        assert len(node.executors) == 2


@pytest.mark.slow
async def test_second_failed_health_check_quarantines_and_reports_the_node(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.serving.data_plane.REPORT_EVERY_S", 4.0)  # It takes over an hour.
    async with ServingCluster(*NAMES).running() as cluster:
        node, member = cluster.nodes["b"], cluster.members["b"]
        await cluster.ready(cluster.publish(*NAMES))
        for count in (1, 2):
            assert not member.record.quarantined
            await ask(cluster.nodes["a"], "hello")
            session = cluster.nodes["c"].executors[0].engine._session
            node.executors[-1].fault = "a different result"
            await trio.sleep(CHECK_EVERY_S + 5)
            assert len(node.executors) == 2, (
                "the second failure ends in a quarantine, not a restart"
            )
            assert count == 2 or cluster.nodes["c"].executors[0].engine._session != session
            metrics = cluster.nodes["a"].plane.metrics().decode()
            assert (
                f'pxd_faults{{kind="health-check",model_name="sums",node="b"}} {count}' in metrics
            )
        assert member.record.quarantined
        await trio.sleep(RETENTION_S / 2)
        members = {"b": Member(member.record, "alive", 0.0, 1)}
        [view] = node_views(members, 0, own_id="a", routes={}, refused="")
        assert "2 times recently: its engine failed a health check: a different" in view.problem
        await trio.sleep(RETENTION_S / 2)
        assert not member.record.faults


@pytest.mark.slow
async def test_changed_probe_result_after_fault_restart_causes_quarantine(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        node, member = cluster.nodes["a"], cluster.members["a"]
        node.baseline = ProbeResult(struct.pack("<2f", 1, 1))
        plan = cluster.publish("a")
        await cluster.ready(plan)
        await ask(node, "hello")
        node.baseline = ProbeResult(struct.pack("<2f", 1, 2))
        node.executors[0].fault = "a different result"
        await cluster.until(lambda: member.record.quarantined)
        assert "than before the restart" in member.record.stages[0].reason
        node.stages.reset_failures()
        await cluster.ready(plan)


async def test_restart_reuses_validation_outcomes_unless_probe_result_changes(
    clock: MockClock,
) -> None:
    async with ServingCluster("a").running() as cluster:
        node = cluster.nodes["a"]
        node.baseline = ProbeResult(struct.pack("<2f", 1, 1))
        await cluster.ready(cluster.publish("a"))
        for second in (1, 2, 2):
            node.baseline = ProbeResult(struct.pack("<2f", 1, second))
            node.executors[-1].die("killed by signal 9")
            await trio.sleep(100)
        reused = [bool(executor.earlier.outcomes) for executor in node.executors]
        assert reused == [False, True, True, False, True]


@pytest.mark.parametrize("has_daemon_restarted", [False, True])
async def test_probe_that_has_worked_and_gives_nan_at_a_reload_fails_the_load(
    clock: MockClock, has_daemon_restarted: bool
) -> None:
    async with ServingCluster("a").running() as cluster:
        node = cluster.nodes["a"]
        node.baseline = ProbeResult(struct.pack("<2f", 1, 1))
        await cluster.ready(cluster.publish("a"))
        if has_daemon_restarted:  # Only the stored results are left.
            node.stages.reset_failures()
        node.baseline = None
        node.executors[-1].die("killed by signal 9")
        await trio.sleep(30)
        [quarantine] = node.view.record.quarantined
        assert quarantine.failure.kind == "not-finite"
