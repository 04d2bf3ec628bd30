"""Which ways are measured when, and what the cluster hears of them."""

from collections.abc import Mapping

import trio
from trio.testing import MockClock

from pxd.admin.status.link_probe import (
    FAILED_FOR_S,
    MEASURED_FOR_S,
    PROBE_EVERY_S,
    UNREACHABLE_S,
    LinkProber,
)
from pxd.cluster.plans import Epoch, ModelPlan, PipelinePlan, Plan, StagePlan
from pxd.cluster.records import MAX_LINKS, NodeRecord, PeerLink
from pxd.p2p.network import PeerHandler, PeerUnreachable
from tests.admin.status.seen_member import Seen
from tests.serving.views import view
from tests.support.specs import spec

LONGEST_S = PROBE_EVERY_S[1]


class Surroundings:
    """Node a and others that it is connected with. Every measurement yields what `speeds` says."""

    def __init__(self, hosts: Mapping[str, str]) -> None:
        self.hosts = dict(hosts)
        self.speeds: dict[str, float] = {}
        self.measured: list[str] = []
        members = {peer: Seen(NodeRecord(id=peer, name=peer), rtt=0.01) for peer in ("a", *hosts)}
        self.members = members
        self.view = view("a", members)
        self.is_transferring = False
        self.prober = LinkProber(self, self.view, self)  # type: ignore[arg-type]
        self.prober.meter = self  # type: ignore[assignment]

    def serve(self, *_: object) -> None: ...

    def on_peer(self, handler: PeerHandler) -> None:
        self.notify_peer = handler

    def host_of(self, peer: str) -> str | None:
        return self.hosts.get(peer)

    async def measure(self, peer: str) -> float:
        self.measured.append(peer)
        if not self.speeds.get(peer, 1.0):
            raise PeerUnreachable("it does not want to")
        return self.speeds.get(peer, 1.0)

    async def go(self, seconds: float) -> list[str]:
        """Whom it measured within that time."""
        self.measured = []
        with trio.move_on_after(seconds):
            await self.prober.run()
        return self.measured

    @property
    def links(self) -> tuple[PeerLink, ...]:
        return self.view.record.links


async def test_new_link_is_measured_promptly_then_only_when_result_expires(
    clock: MockClock,
) -> None:
    around = Surroundings({"b": "eth"})
    assert await around.go(2 * LONGEST_S) == ["b"]
    await around.go(LONGEST_S)
    assert around.links == (PeerLink("b", 0.01, 1.0),)
    hours = 6 * 3600
    assert hours / (MEASURED_FOR_S + LONGEST_S) - 1 <= len(await around.go(hours))
    assert len(around.measured) <= hours / MEASURED_FOR_S + 1


async def test_link_is_remeasured_on_address_change_and_dropped_when_peer_dies(
    clock: MockClock,
) -> None:
    around = Surroundings({"b": "wifi"})
    await around.go(3 * LONGEST_S)
    around.hosts["b"], around.speeds["b"] = "cable", 5.0
    assert await around.go(3 * LONGEST_S) == ["b"]
    assert around.links == (PeerLink("b", 0.01, 5.0),)
    del around.hosts["b"]
    assert await around.go(LONGEST_S) == []
    around.hosts["b"], around.is_transferring = "cable", True
    await around.go(3 * LONGEST_S)
    assert around.links == (PeerLink("b", 0.01, 5.0),), "while it is away, and cannot be measured"
    around.members["b"].state = "dead"
    await around.go(2 * LONGEST_S)
    assert around.links == ()


async def test_failed_link_measurement_is_retried_periodically(clock: MockClock) -> None:
    around = Surroundings({"b": "eth"})
    around.speeds["b"] = 0.0
    asked = len(await around.go(3600))
    assert 3600 / (FAILED_FOR_S + LONGEST_S) - 1 <= asked <= 3600 / FAILED_FOR_S + 1
    assert around.links == (PeerLink("b", 0.01),)


async def test_bandwidth_is_not_measured_while_node_is_transferring(clock: MockClock) -> None:
    around = Surroundings({"b": "eth"})
    around.is_transferring = True
    assert await around.go(3600) == []
    assert around.links == (PeerLink("b", 0.01),)


async def test_at_most_max_links_peers_are_measured(clock: MockClock) -> None:
    around = Surroundings({f"n{i:03}": "eth" for i in range(100)})
    assert set(await around.go(MEASURED_FOR_S)) == {f"n{i:03}" for i in range(MAX_LINKS)}


async def test_prober_prefers_pipeline_peers_then_lowest_rtt(clock: MockClock) -> None:
    around = Surroundings({f"n{i:02}": "eth" for i in range(40)})
    for place, member in enumerate(around.members.values()):
        member.rtt = 0.5 - 0.01 * place
    pipeline = PipelinePlan("p", (StagePlan("n03", 0, 1), StagePlan("a", 1, 2)))
    model = ModelPlan(name="m", spec=spec(layers=2), pipelines=(pipeline,))
    around.view.plan = Plan(Epoch(1, "a", 1), (model,))
    assert (await around.go(3 * LONGEST_S))[0] == "n03"
    near = [f"n{place}" for place in range(40 - MAX_LINKS + 1, 40)]
    assert [link.peer for link in around.links] == ["n03", *near]


async def test_published_peer_is_replaced_only_by_one_with_much_lower_rtt(clock: MockClock) -> None:
    around = Surroundings({f"n{i:02}": "eth" for i in range(40)})
    await around.go(LONGEST_S)
    published = around.links
    around.members["n39"].rtt = 0.009
    await around.go(LONGEST_S)
    assert [link.peer for link in around.links] == [link.peer for link in published]
    around.members["n39"].rtt = 0.006
    await around.go(LONGEST_S)
    assert around.links[-1].peer == "n39"


async def test_links_are_republished_only_on_large_rtt_change(clock: MockClock) -> None:
    around = Surroundings({"b": "eth"})
    await around.go(3 * LONGEST_S)
    published = around.links
    around.members["b"].rtt = 0.012
    await around.go(2 * LONGEST_S)
    assert around.links is published
    around.members["b"].rtt = 0.02
    await around.go(2 * LONGEST_S)
    assert around.links == (PeerLink("b", 0.02, 1.0),)


async def test_unreachable_lists_only_live_peers_disconnected_past_timeout(
    clock: MockClock,
) -> None:
    around = Surroundings({"b": "eth", "c": "eth", "d": "eth"})
    del around.hosts["b"], around.hosts["c"]
    around.members["c"].state = "suspect"
    await around.go(UNREACHABLE_S)
    assert around.view.record.unreachable == ()
    await around.go(2 * LONGEST_S)
    assert around.view.record.unreachable == ("b",)
    around.hosts["b"] = ""  # Through a relay.
    await around.go(LONGEST_S)
    assert around.view.record.unreachable == ()


async def test_connection_between_probe_rounds_clears_unreachable_immediately(
    clock: MockClock,
) -> None:
    around = Surroundings({"b": "eth"})
    del around.hosts["b"]
    await around.go(UNREACHABLE_S + 2 * LONGEST_S)
    assert around.view.record.unreachable == ("b",)
    around.notify_peer("b", True)
    assert not around.view.record.unreachable
    # The link flaps, and each round happens to find it down.
    for _ in range(10):
        await around.go(LONGEST_S)
        assert not around.view.record.unreachable
        around.notify_peer("b", True)
