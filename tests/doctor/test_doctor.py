"""Whole examinations: in daemons' stead three real networks on loopback, and no daemon at all."""

from collections.abc import Mapping
from pathlib import Path

import msgspec
import pytest
import trio

from pxd.cluster.membership.member_list import Member
from pxd.cluster.records import Device, NodeRecord, PeerLink
from pxd.doctor import doctor, firewall, multicast_probe
from pxd.doctor.doctor import Doctor, examine_without_daemon, run_check, run_probes
from pxd.doctor.findings import DoctorReport, Finding, problem
from pxd.doctor.firewall import Firewall
from pxd.doctor.multicast_probe import MulticastResult
from pxd.p2p.discovery.mdns import DiscoveryStatus
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.settings import Settings
from tests.p2p.nodes import Nodes, eventually
from tests.serving.views import view

from .fakes import ETH, discovered, heard, levels, status

DEVICE = Device(kind="cpu", name="EPYC", tflops=0.5, bandwidth=20.0, executors=("llama.cpp", "mlx"))
ORDER = [
    "node", "leader", "nodes", "model", "reach", "data-port", "firewall", "multicast",
    "cluster-key", "version", "clock", "links", "disk", "memory", "engine", "sandbox",
]  # fmt: skip


class Node:
    """A network with a doctor, and what membership would know."""

    def __init__(self, network: Libp2pNetwork, name: str, directory: Path) -> None:
        self.network = network
        self.name = name
        self.version = "0.1.0"
        self.addresses: tuple[str, ...] | None = None
        self.members: dict[str, Member] = {}
        self.links: tuple[PeerLink, ...] = ()
        settings = Settings(data_dir=directory, name=name)
        # `self` stands for gossip: it has the members.
        self.doctor = Doctor(network, view(name, gossip=self), self._status, settings)

    @property
    def record(self) -> NodeRecord:
        addresses = self.network.addresses() if self.addresses is None else self.addresses
        return NodeRecord(
            id=self.network.peer_id,
            name=self.name,
            pxd=self.version,
            addresses=addresses,
            devices=(DEVICE,),
            links=self.links,
        )

    def _status(self):
        return status(self_id=self.network.peer_id, leader=self.network.peer_id)


def meet(*nodes: Node) -> None:
    """Everybody learns everybody's record as it is now."""
    members: Mapping[str, Member] = {
        node.network.peer_id: Member(node.record, "alive", trio.current_time(), 1, rtt=0.0002)
        for node in nodes
    }
    for node in nodes:
        node.members = dict(members)


@pytest.fixture
async def nodes(nursery: trio.Nursery, tmp_path: Path) -> Nodes:
    return Nodes(nursery, tmp_path)


@pytest.fixture(autouse=True)
def quiet_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """This machine's own firewall, multicast and packages are none of these tests' business."""

    async def nothing(*_: object) -> list[Firewall]:
        return []

    async def fine(*_: object) -> list[MulticastResult]:
        return [MulticastResult(ETH)]

    monkeypatch.setattr(firewall, "detect_firewalls", nothing)
    monkeypatch.setattr(multicast_probe, "probe_interfaces", fine)
    monkeypatch.setattr("pxd.doctor.executor_check.find_missing_vision_package", lambda _: "")


async def cluster(nodes: Nodes, directory: Path) -> list[Node]:
    first = await nodes.start()
    others = [await nodes.start(first), await nodes.start(first)]
    made = [
        Node(network, name, directory)
        for network, name in zip((first, *others), ("anna", "ben", "carl"), strict=True)
    ]
    meet(*made)
    return made


def by_level(report: DoctorReport) -> dict[str, str]:
    return levels(list(report.findings))


async def test_healthy_cluster_passes_the_checks_in_report_order(
    nodes: Nodes, tmp_path: Path
) -> None:
    anna, _, _ = await cluster(nodes, tmp_path)
    report = await anna.doctor.examine()
    found = by_level(report)
    assert list(dict.fromkeys(f.check for f in report.findings)) == ORDER
    machine = ("disk", "memory", "sandbox")
    assert {
        check: level for check, level in found.items() if check not in machine
    } == dict.fromkeys((check for check in ORDER if check not in machine), "ok")
    assert report.healthy
    assert report.daemon
    text = next(f.text for f in report.findings if f.check == "reach")
    assert text.startswith("ben and carl can connect to this machine")


async def test_blocked_listen_port_is_a_reach_problem_only_on_that_node(
    nodes: Nodes, tmp_path: Path
) -> None:
    anna, ben, carl = await cluster(nodes, tmp_path)
    # Nobody listens on what anna says is her port, as if a firewall refused it.
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listener.socket.getsockname()[1]
    await listener.aclose()
    anna.addresses = (f"/ip4/127.0.0.1/tcp/{port}/p2p/{anna.network.peer_id}",)
    meet(anna, ben, carl)
    report = await anna.doctor.examine()
    assert not report.healthy
    assert by_level(report)["reach"] == "problem"
    [found] = [f for f in report.findings if f.check == "reach"]
    assert "ben and carl cannot connect to this machine" in found.text
    assert "refused" in found.text
    assert (await ben.doctor.examine()).healthy


async def test_a_wrong_key_is_named_on_both_sides(nodes: Nodes, tmp_path: Path) -> None:
    anna, *_ = await cluster(nodes, tmp_path)
    there = anna.network.addresses()[0]
    stranger = await nodes.run(nodes.make(there, key=b"x" * 32))
    await eventually(lambda: bool(stranger.refusals() and anna.network.refusals()))
    evil = Node(stranger, "evil", tmp_path)
    meet(evil)
    for node in (anna, evil):
        report = await node.doctor.examine()
        assert not report.healthy
        [found] = [f for f in report.findings if f.check == "cluster-key"]
        assert found.level == "problem"
        assert "has a different key" in found.text
        assert "pxd invite" in found.remedy


async def test_peer_with_an_older_version_gives_a_warning(nodes: Nodes, tmp_path: Path) -> None:
    anna, ben, carl = await cluster(nodes, tmp_path)
    ben.version = "0.0.9"
    meet(anna, ben, carl)
    report = await anna.doctor.examine()
    assert by_level(report)["version"] == "warning"
    [found] = [f for f in report.findings if f.check == "version"]
    assert "with pxd 0.1.0, ben with pxd 0.0.9" in found.text


async def test_peer_without_doctor_service_makes_reach_and_clock_notes(
    nodes: Nodes, tmp_path: Path
) -> None:
    first = await nodes.start()
    old = await nodes.start(first)
    anna = Node(first, "anna", tmp_path)
    meet(anna)
    known = msgspec.structs.replace(anna.record, id=old.peer_id, name="old")
    anna.members[old.peer_id] = Member(known, "alive", trio.current_time(), 1)
    found = by_level(await anna.doctor.examine())
    assert (found["reach"], found["clock"]) == ("note", "note")


async def test_blocked_multicast_makes_the_report_unhealthy(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    anna, *_ = await cluster(nodes, tmp_path)

    async def lost(*_: object) -> list[MulticastResult]:
        return [MulticastResult(ETH, "it did not come back")]

    monkeypatch.setattr(multicast_probe, "probe_interfaces", lost)
    report = await anna.doctor.examine()
    assert not report.healthy
    assert by_level(report)["multicast"] == "problem"


async def test_report_includes_relayed_peers_slow_links_and_other_clusters(
    nodes: Nodes, tmp_path: Path
) -> None:
    anna, ben, carl = await cluster(nodes, tmp_path)

    class Knowing:
        """The network, and what other parts of it will tell."""

        def __getattr__(self, name: str) -> object:
            return getattr(anna.network, name)

        def discovery(self) -> DiscoveryStatus:
            return discovered(foreign=(heard("evil"),))

        def relayed(self) -> frozenset[str]:
            return frozenset({carl.network.peer_id})

    anna.doctor._network = Knowing()  # type: ignore[assignment]
    anna.links = (PeerLink(ben.network.peer_id, 0.001, 0.01),)
    meet(anna, ben, carl)
    report = await anna.doctor.examine()
    [found] = [f for f in report.findings if f.check == "links"]
    assert "carl can be reached only through a relay" in found.text
    assert "less than 0.05 GB/s to ben" in found.text
    assert by_level(report)["other-clusters"] == "note"


async def test_names_that_two_nodes_share_are_made_unique(nodes: Nodes, tmp_path: Path) -> None:
    anna, ben, carl = await cluster(nodes, tmp_path)
    ben.name = carl.name = "twin"
    meet(anna, ben, carl)
    report = await anna.doctor.examine()
    [found] = [f for f in report.findings if f.check == "cluster-key"]
    assert f"twin~{ben.network.peer_id[-5:]}" in found.text


async def test_run_probes_returns_none_only_for_hung_or_failed_probes(
    autojump_clock: object, caplog: pytest.LogCaptureFixture
) -> None:
    async def hangs() -> int:
        await trio.sleep_forever()
        raise AssertionError

    async def fails() -> int:
        raise ZeroDivisionError

    async def works() -> int:
        return 7

    assert await run_probes(5.0, a=hangs, b=fails, c=works) == {"a": None, "b": None, "c": 7}
    assert trio.current_time() == pytest.approx(5.0)
    assert "a diagnostic test failed" in caplog.text


def test_run_check_turns_an_exception_into_a_note() -> None:
    def disk(found: list[Finding]) -> list[Finding]:
        return [found[0]]

    full = problem("disk", "it is full", "free some")
    assert run_check(disk, [full]) == [full]
    [found] = run_check(disk, [])
    assert (found.check, found.level) == ("disk", "note")


async def test_diagnoses_run_one_at_a_time(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    anna = Node(await nodes.start(), "anna", tmp_path)
    meet(anna)
    running = most = 0

    async def counted(*_: object) -> list[MulticastResult]:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await trio.testing.wait_all_tasks_blocked()
        running -= 1
        return []

    monkeypatch.setattr(multicast_probe, "probe_interfaces", counted)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(anna.doctor.examine)
        nursery.start_soon(anna.doctor.examine)
    assert most == 1


async def test_examine_without_daemon_still_runs_the_local_checks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def measured() -> tuple[Device | None, str]:
        return DEVICE, ""

    async def answered(*_: object) -> list[MulticastResult]:
        return [MulticastResult(ETH, "", ("10.0.0.2",))]

    async def measured_for_gguf() -> tuple[list[Device], str]:
        return [DEVICE], ""

    monkeypatch.setattr(doctor, "measure_for_gguf", measured_for_gguf)
    monkeypatch.setattr(doctor, "_measure_device", measured)
    monkeypatch.setattr(multicast_probe, "probe_interfaces", answered)
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listener.socket.getsockname()[1]
    monkeypatch.setattr(doctor, "DEFAULT_LISTEN", f"*:{port}")
    settings = Settings(data_dir=tmp_path, name="me")
    first = problem("node", "no daemon runs", "start it:\npxd start")
    async with listener:
        report = await examine_without_daemon(settings, first)
    assert not report.daemon
    assert not report.healthy
    assert report.findings[0] == first
    found = by_level(report)
    assert (found["ports"], found["firewall"], found["engine"]) == ("note", "ok", "ok")
    assert "pxd runs on this network at 10.0.0.2" in [f.text for f in report.findings]
    assert "ports" not in by_level(
        await examine_without_daemon(settings, first, is_unresponsive=True)
    )
