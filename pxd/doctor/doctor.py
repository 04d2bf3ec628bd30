"""Runs the checks of `pxd doctor`: collects facts concurrently, then evaluates them in order."""

import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import trio

import pxd
from pxd import hardware
from pxd.cluster.records import Device
from pxd.doctor import (
    clocks,
    cluster_health,
    disk_and_memory,
    findings,
    firewall,
    local_network,
    multicast,
    multicast_probe,
    rdma,
    reachability,
    refused_peers,
    slow_links,
    versions_and_files,
    wsl,
)
from pxd.doctor.announced_addresses import announced
from pxd.doctor.executor_check import (
    ENDPOINT,
    downgrades,
    executors,
    images,
    llama_cpp,
    several_devices,
)
from pxd.doctor.facts import gather, interfaces
from pxd.doctor.findings import DoctorReport, Finding
from pxd.doctor.firewall_rules import Port
from pxd.doctor.sandbox_check import sandbox
from pxd.doctor.trusted_links import trusted_links
from pxd.doctor.vulkan import vulkan
from pxd.executors.devices import measure_first, measure_for_gguf
from pxd.executors.executor_choice import with_preferred
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.executors.unusable_gpu import LOST_GPU, UNUSED_GPU
from pxd.p2p.address.local_network_privacy import is_denied
from pxd.p2p.address.own_addresses import local_addresses
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.measure.clock_offset import CLOCK, ClockProber
from pxd.p2p.nat.dial_back import DIAL, DialBackService
from pxd.serving.cluster import Cluster
from pxd.settings import DEFAULT_LISTEN, Settings, parse_endpoint
from pxd.views import formats
from pxd.views.status_types import ClusterStatus

log = logging.getLogger("pxd.doctor")

DEADLINE_S = 9.0
"""Time limit for all checks that wait for something, so that the report comes within 10 s."""

ALONE_DEADLINE_S = 30.0
"""The same without a daemon, when starting an executor takes most of the time."""


async def all_within(seconds: float, *calls: Callable[[], Awaitable[Any]]) -> list[Any]:
    """Run `calls` concurrently. Returns their results, with None for failed or slow ones."""
    results = [None] * len(calls)

    async def run(number: int) -> None:
        try:
            results[number] = await calls[number]()
        except Exception:
            # One failed test must not cost the person all the others.
            log.exception("a diagnostic test failed; this is a bug in pxd")

    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for number in range(len(calls)):
                nursery.start_soon(run, number)
    return results


def run_check(check: Callable[..., list[Finding]], *arguments: Any) -> list[Finding]:
    """Run `check`. If it fails, its finding says so, and the others are not affected."""
    try:
        return check(*arguments)
    except Exception:
        log.exception("the doctor's check of %s failed; this is a bug in pxd", check.__name__)
        text = "this check crashed, which is a bug in pxd; `pxd logs` has details"
        return [findings.note(check.__name__, text)]


def _in_thread(call: Callable[..., object], *arguments: object) -> Callable[[], Awaitable[object]]:
    return partial(trio.to_thread.run_sync, call, *arguments, abandon_on_cancel=True)


def _report(node: str, began: float, found: Sequence[Finding], *, daemon: bool) -> DoctorReport:
    return DoctorReport(
        node=node,
        version=pxd.__version__,
        daemon=daemon,
        healthy=all(each.level != "problem" for each in found),
        seconds=round(time.monotonic() - began, 2),
        findings=tuple(found),
    )


class Doctor:
    """Runs diagnostics on this node, and serves the dial-back and clock requests that the
    diagnostics of other nodes send."""

    def __init__(
        self,
        network: Libp2pNetwork,
        cluster: Cluster,
        status: Callable[[], ClusterStatus],
        settings: Settings,
    ) -> None:
        self._network = network
        self._cluster = cluster
        self._status = status
        self._settings = settings
        self._clock = ClockProber()
        self._lock = trio.Lock()
        dialling = DialBackService(network.identity, self._addresses_of, network.host_of)
        network.serve(DIAL, dialling.serve)
        network.serve(CLOCK, self._clock.serve)

    def _addresses_of(self, peer: str) -> tuple[str, ...]:
        member = self._cluster.members.get(peer)
        return member.record.addresses if member and member.live else ()

    async def examine(self) -> DoctorReport:
        """Takes little more than `DEADLINE_S`; runs one diagnosis at a time."""
        async with self._lock:
            began = time.monotonic()
            cluster = self._cluster
            facts = gather(self._network, cluster.members, self._status(), self._settings)
            sources = {name: cluster.sources_of(name)[0] for name in cluster.choice.names}
            firewalls, asked, loops, offsets, machine, files, gpu, mac, mode = await all_within(
                DEADLINE_S,
                partial(firewall.detect, _ports(*facts.ports)),
                partial(reachability.ask, self._network, facts),
                partial(multicast_probe.test_all, facts.interfaces),
                partial(clocks.compare, self._clock, self._network, facts.connected),
                _in_thread(disk_and_memory.measure, self._settings.data_dir),
                _in_thread(versions_and_files.files, facts, sources),
                _in_thread(hardware.gpu_maker),
                rdma.detect,
                wsl.networking_mode,
            )
        device = next(iter(facts.own.devices), None)
        # Other programs do not fill a graphics card's own memory.
        is_in_ram = device is not None and not (device.has_own_memory or device.carve_out)
        offered = facts.own.memory if is_in_ram else None
        on_gpu = device is not None and device.kind != "cpu"
        no_gpu = self._cluster.problem_of(f"{LOST_GPU} 0" if on_gpu else UNUSED_GPU)
        wants_gpu = device is not None and self._settings.devices == "auto"
        maker = gpu if gpu and wants_gpu else ""
        found = [
            *run_check(cluster_health.daemon, facts),
            *run_check(cluster_health.models, facts),
            *run_check(reachability.reach, facts, asked, firewalls),
            *run_check(announced, facts, asked),
            *run_check(wsl.nat, mode, facts.ports),
            *run_check(firewall.firewall, firewalls, reachability.reached(asked), facts.ports[0]),
            *(_denial() or run_check(multicast.multicast, facts, loops, firewalls)),
            *run_check(refused_peers.refusals, facts),
            *run_check(versions_and_files.versions, facts),
            *run_check(versions_and_files.models, facts),
            *(files or ()),
            *(run_check(clocks.clocks, offsets) if facts.connected else ()),
            *run_check(slow_links.links, facts),
            *run_check(trusted_links, self._settings.trusted_link, local_addresses()),
            *run_check(rdma.rdma, mac, self._settings.trusted_link, local_addresses()),
            *run_check(disk_and_memory.disk, machine),
            *run_check(disk_and_memory.memory, machine, offered),
            *([ENDPOINT] if device is None else run_check(executors, device, no_gpu, maker)),
            *(run_check(llama_cpp, facts.own.devices, maker) if device else ()),
            *(run_check(vulkan, facts.own.devices) if wants_gpu else ()),
            *run_check(images, device),
            *run_check(downgrades, facts.own),
            *run_check(several_devices, facts.own),
            *run_check(sandbox, self._settings.data_dir),
        ]
        return _report(self._settings.name, began, found, daemon=True)


def _denial() -> list[Finding]:
    """Multicast fails then, and no router or firewall is to blame."""
    return local_network.denied(interfaces()) if is_denied() else []


def _ports(listen: int, data: int) -> list[Port]:
    """The ports that a firewall must let through."""
    return [("tcp", listen), ("tcp", data), firewall.MDNS]


async def examine_alone(
    settings: Settings, first: Finding, *, silent: bool = False
) -> DoctorReport:
    """Examine this machine without a daemon. `first` says why there is no daemon to ask. `silent`
    means that one runs and holds its ports."""
    began = time.monotonic()
    port = parse_endpoint(DEFAULT_LISTEN)[1]
    firewalls, loops, device, gguf, machine, taken, gpu, mac, mode = await all_within(
        ALONE_DEADLINE_S,
        partial(firewall.detect, _ports(port, port + 1)),
        partial(multicast_probe.test_all, interfaces()),
        _measured,
        measure_for_gguf,
        _in_thread(disk_and_memory.measure, settings.data_dir),
        partial(_taken, [port, port + 1]),
        _in_thread(hardware.gpu_maker),
        rdma.detect,
        wsl.networking_mode,
    )
    found = [
        first,
        *([] if silent else _free_ports(port, taken)),
        *run_check(wsl.nat, mode, (port, port + 1)),
        *run_check(firewall.firewall, firewalls, None, port),
        *(_denial() or run_check(multicast.loopback, loops, firewalls)),
        *_neighbours(loops or ()),
        *run_check(rdma.rdma, mac, None, local_addresses()),
        *run_check(disk_and_memory.disk, machine),
        *run_check(disk_and_memory.memory, machine, None),
        *run_check(executors, *(device or (None, "it took too long")), gpu or ""),
        *(run_check(llama_cpp, gguf[0], gpu or "") if gguf else ()),
        *(run_check(vulkan, gguf[0]) if gguf else ()),
        *run_check(images, device and device[0]),
        *run_check(sandbox, settings.data_dir),
    ]
    return _report(settings.name, began, found, daemon=False)


async def _measured() -> tuple[Device | None, str]:
    """Measure the device as a daemon would; else return why that failed."""
    try:
        device, unused = await measure_first("auto", ALONE_DEADLINE_S - 2)
    except (ExecutorError, ExecutorDied) as error:
        return None, str(error)
    return with_preferred("auto", device), unused


async def _taken(ports: Sequence[int]) -> list[int]:
    """Those of `ports` that other programs use."""
    taken = []
    for port in ports:
        try:
            for listener in await trio.open_tcp_listeners(port):
                await listener.aclose()
        except OSError:
            taken.append(port)
    return taken


def _free_ports(port: int, taken: Sequence[int] | None) -> list[Finding]:
    """Whether a daemon could get its default ports."""
    if taken is None:
        return []
    if not taken:
        return [findings.ok("ports", f"ports {port} and {port + 1} are free for a node")]
    names = formats.listed(map(str, taken))
    text = f"another program uses port {names}, so a node would use a random free port"
    remedy = "if you use a firewall, choose a fixed port: `pxd start --listen HOST:PORT`"
    return [findings.note("ports", text, remedy)]


def _neighbours(loops: Sequence[multicast_probe.MulticastResult]) -> list[Finding]:
    hosts = sorted({host for each in loops for host in each.responders})
    text = f"pxd runs on this network at {formats.listed(hosts)}"
    return [findings.ok("neighbours", text)] if hosts else []
