"""How stages send hidden states on: as the node's setting says, or as its links need it."""

import msgspec
import pytest
import trio
from trio.testing import MockClock

from pxd.cluster.records import PeerLink
from pxd.serving.data_plane import REPORT_EVERY_S
from pxd.serving.pipeline import step_limits
from pxd.settings import WireDtype
from pxd.wire import ActivationQuant
from tests.serving.harness import ServingCluster
from tests.serving.test_serving import NAMES, ask, expected

TEXT = "x" * 201
BREAK_EVEN = 4e-7
"""GB/s: the harness's stages send 4 bytes for a position, for which they compute 10 ms."""


def sending_as(setting: WireDtype, *names: str) -> ServingCluster:
    cluster = ServingCluster(*NAMES)
    for name in names:
        node = cluster.nodes[name]
        node.settings = msgspec.structs.replace(node.settings, wire_dtype=setting)
        node.pace = 0.01
    return cluster


def codings(cluster: ServingCluster) -> dict[str, str]:
    reports = {name: member.record.stages for name, member in cluster.members.items()}
    return {name: stages[0].wire_dtype for name, stages in reports.items() if stages}


async def answered(cluster: ServingCluster, stages: int) -> None:
    assert (await ask(cluster.nodes["a"], TEXT, 4))[0] == expected(TEXT, 4, stages)


@pytest.mark.parametrize("setting", ["fp8", "int8"])
async def test_a_node_chooses_for_what_it_sends_itself(
    clock: MockClock, setting: WireDtype
) -> None:
    async with sending_as(setting, "b", "c").running() as cluster:
        await cluster.ready(cluster.publish("a", "b", "c"))
        await answered(cluster, 3)
        assert codings(cluster) == {"a": "native", "b": setting, "c": "native"}
        assert set(cluster.nodes["a"].executors[0].sent_as) == {None}
        assert set(cluster.nodes["b"].executors[0].sent_as) == {setting}
        # Another one may be the last now, or no more.
        await cluster.ready(cluster.publish("a", "c", "b"))
        await answered(cluster, 3)
        assert codings(cluster) == {"a": "native", "b": "native", "c": setting}
        assert set(cluster.nodes["c"].executors[-1].sent_as) == {setting}


async def test_a_new_executor_gets_the_same_quantisation(clock: MockClock) -> None:
    async with sending_as("fp8", "a").running() as cluster:
        plan = cluster.publish("a", "b")
        await cluster.ready(plan)
        await answered(cluster, 2)
        cluster.nodes["a"].executors[0].die("killed by signal 9")
        await cluster.until(lambda: len(cluster.nodes["a"].executors) == 2)
        await cluster.ready(plan)
        await answered(cluster, 2)
        assert set(cluster.nodes["a"].executors[1].sent_as) == {"fp8"}


async def test_auto_is_fp8_where_the_link_is_slower_than_the_computing(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The first prompt is one step, from which nothing is learned yet.
    monkeypatch.setattr(step_limits, "FIRST_PREFILL", 4096)
    async with sending_as("auto", "a").running() as cluster:
        await cluster.ready(cluster.publish("a", "b"))

        async def sent_with(*links: PeerLink) -> set[ActivationQuant | None]:
            [executor] = cluster.nodes["a"].executors
            executor.sent_as.clear()
            cluster.update("a", links=links)
            await trio.sleep(REPORT_EVERY_S)
            await answered(cluster, 2)
            return set(executor.sent_as)

        slow, fast = (PeerLink("b", 0.02, factor * BREAK_EVEN) for factor in (0.9, 1.1))
        assert await sent_with(slow) == {None}, "while it is not known how long it computes"
        for _ in range(3):
            assert await sent_with() == {None}, "while the link is not measured"
        assert await sent_with(PeerLink("c", 0.02, 0.1 * BREAK_EVEN), fast) == {None}
        assert await sent_with(slow) == {"fp8"}
        assert codings(cluster)["a"] == "fp8"
        assert await sent_with(fast) == {None}
        assert codings(cluster)["a"] == "native"
        # The way to another node is another way.
        assert await sent_with(slow) == {"fp8"}
        await cluster.ready(cluster.publish("a", "c"))
        assert codings(cluster)["a"] == "native"
