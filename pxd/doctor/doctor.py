"""Runs the checks of `pxd doctor`: collects facts concurrently, then evaluates them in order.

There are two entry points: `Doctor.examine` inside a running daemon, and `examine_alone` in the CLI
when no daemon answers. Both first run all slow probes at once, under one deadline. A probe that
fails or is late gives None, which its check must accept. The checks then turn the results into
findings, in the order in which the report shows them.
"""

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
from pxd.doctor.facts import Facts, gather, interfaces
from pxd.doctor.findings import DoctorReport, Finding
from pxd.doctor.firewall_rules import Port
from pxd.doctor.sandbox_check import sandbox
from pxd.doctor.trusted_links import trusted_links
from pxd.doctor.vulkan import vulkan
from pxd.executors.client.devices import measure_for_gguf, measure_primary_device
from pxd.executors.client.executor_choice import add_preferred_executor
from pxd.executors.client.unusable_gpu import LOST_GPU, UNUSED_GPU
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.p2p.address.local_network_privacy import is_local_network_denied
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
"""Time limit without a daemon, where starting an executor takes most of the time."""


async def all_within(seconds: float, *calls: Callable[[], Awaitable[Any]]) -> list[Any]:
    """Run `calls` concurrently. Returns their results, with None for failed or slow ones."""
    results = [None] * len(calls)

    async def run(index: int) -> None:
        try:
            results[index] = await calls[index]()
        except Exception:
            # One failed test must not cost the user all the others.
            log.exception("a diagnostic test failed; this is a bug in pxd")

    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for index in range(len(calls)):
                nursery.start_soon(run, index)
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


def _build_report(
    node: str, began: float, results: Sequence[Finding], *, daemon: bool
) -> DoctorReport:
    return DoctorReport(
        node=node,
        version=pxd.__version__,
        daemon=daemon,
        healthy=all(finding.level != "problem" for finding in results),
        seconds=round(time.monotonic() - began, 2),
        findings=tuple(results),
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
        dial_back = DialBackService(network.identity, self._addresses_of, network.host_of)
        network.serve(DIAL, dial_back.serve)
        network.serve(CLOCK, self._clock.serve)

    def _addresses_of(self, peer: str) -> tuple[str, ...]:
        member = self._cluster.members.get(peer)
        return member.record.addresses if member and member.is_live else ()

    async def examine(self) -> DoctorReport:
        """Run all checks, one diagnosis at a time. Takes little more than `DEADLINE_S`."""
        async with self._lock:
            began = time.monotonic()
            cluster = self._cluster
            facts = gather(self._network, cluster.members, self._status(), self._settings)
            sources = {name: cluster.sources_of(name)[0] for name in cluster.choice.names}
            # These names must be in the order of the probes below.
            (
                firewalls,
                dial_reports,
                probes,
                offsets,
                machine,
                files,
                gpu_maker,
                rdma_facts,
                wsl_mode,
            ) = await all_within(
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
        listen_port, _ = facts.ports
        device = next(iter(facts.own_record.devices), None)
        # Other programs do not fill a graphics card's own memory.
        is_in_ram = device is not None and not (device.has_own_memory or device.carve_out)
        offered = facts.own_record.memory if is_in_ram else None
        results = [
            *run_check(cluster_health.daemon, facts),
            *run_check(cluster_health.models, facts),
            *run_check(reachability.reach, facts, dial_reports, firewalls),
            *run_check(announced, facts, dial_reports),
            *run_check(wsl.nat, wsl_mode, facts.ports),
            *run_check(
                firewall.firewall, firewalls, reachability.reached(dial_reports), listen_port
            ),
            *(_check_local_network() or run_check(multicast.multicast, facts, probes, firewalls)),
            *run_check(refused_peers.refusals, facts),
            *run_check(versions_and_files.versions, facts),
            *run_check(versions_and_files.models, facts),
            *(files or ()),
            *(run_check(clocks.clocks, offsets) if facts.connected else ()),
            *run_check(slow_links.links, facts),
            *run_check(trusted_links, self._settings.trusted_link, local_addresses()),
            *run_check(rdma.rdma, rdma_facts, self._settings.trusted_link, local_addresses()),
            *run_check(disk_and_memory.disk, machine),
            *run_check(disk_and_memory.memory, machine, offered),
            *self._check_engines(facts, gpu_maker or ""),
            *run_check(sandbox, self._settings.data_dir),
        ]
        return _build_report(self._settings.name, began, results, daemon=True)

    def _check_engines(self, facts: Facts, gpu_maker: str) -> list[Finding]:
        """Check this node's executors and devices. `gpu_maker` is empty if there is no GPU."""
        devices = facts.own_record.devices
        device = devices[0] if devices else None
        if device is None:
            results = [ENDPOINT]
        else:
            # The node files its problems under keys; the 0 is the index of the first device.
            problem_key = UNUSED_GPU if device.kind == "cpu" else f"{LOST_GPU} 0"
            gpu_problem = self._cluster.problem_of(problem_key)
            # An unused GPU is worth a warning only if the user has not chosen the devices.
            wants_gpu = self._settings.devices == "auto"
            expected_gpu = gpu_maker if wants_gpu else ""
            results = run_check(executors, device, gpu_problem, expected_gpu)
            results += run_check(llama_cpp, devices, expected_gpu)
            if wants_gpu:
                results += run_check(vulkan, devices)
        results += run_check(images, device)
        results += run_check(downgrades, facts.own_record)
        results += run_check(several_devices, facts.own_record)
        return results


def _check_local_network() -> list[Finding]:
    """Report if macOS denies local network access, which explains any failure of multicast."""
    return local_network.denied(interfaces()) if is_local_network_denied() else []


def _ports(listen: int, data: int) -> list[Port]:
    """Return the ports that a firewall must let through."""
    return [("tcp", listen), ("tcp", data), firewall.MDNS]


async def examine_alone(
    settings: Settings, first: Finding, *, silent: bool = False
) -> DoctorReport:
    """Examine this machine without a daemon.

    Args:
        first: The report's first finding, which says why there is no daemon to ask.
        silent: A daemon runs but does not respond, so its ports are expected to be taken.
    """
    began = time.monotonic()
    _, port = parse_endpoint(DEFAULT_LISTEN)
    data_port = port + 1
    # These names must be in the order of the probes below.
    (
        firewalls,
        probes,
        measurement,
        gguf_measurement,
        machine,
        taken,
        gpu_maker,
        rdma_facts,
        wsl_mode,
    ) = await all_within(
        ALONE_DEADLINE_S,
        partial(firewall.detect, _ports(port, data_port)),
        partial(multicast_probe.test_all, interfaces()),
        _measure_device,
        measure_for_gguf,
        _in_thread(disk_and_memory.measure, settings.data_dir),
        partial(_find_taken_ports, [port, data_port]),
        _in_thread(hardware.gpu_maker),
        rdma.detect,
        wsl.networking_mode,
    )
    device, failure = measurement or (None, "it took too long")
    gguf_devices = gguf_measurement[0] if gguf_measurement else ()
    results = [
        first,
        *([] if silent else _check_ports(port, taken)),
        *run_check(wsl.nat, wsl_mode, (port, data_port)),
        *run_check(firewall.firewall, firewalls, None, port),
        *(_check_local_network() or run_check(multicast.loopback, probes, firewalls)),
        *_check_neighbors(probes or ()),
        *run_check(rdma.rdma, rdma_facts, None, local_addresses()),
        *run_check(disk_and_memory.disk, machine),
        *run_check(disk_and_memory.memory, machine, None),
        *run_check(executors, device, failure, gpu_maker or ""),
        *(run_check(llama_cpp, gguf_devices, gpu_maker or "") if gguf_measurement else ()),
        *(run_check(vulkan, gguf_devices) if gguf_measurement else ()),
        *run_check(images, device),
        *run_check(sandbox, settings.data_dir),
    ]
    return _build_report(settings.name, began, results, daemon=False)


async def _measure_device() -> tuple[Device | None, str]:
    """Measure the device as a daemon would. Also return why there is none, or why no GPU."""
    try:
        device, unused_gpu_reason = await measure_primary_device("auto", ALONE_DEADLINE_S - 2)
    except (ExecutorError, ExecutorDied) as error:
        return None, str(error)
    return add_preferred_executor("auto", device), unused_gpu_reason


async def _find_taken_ports(ports: Sequence[int]) -> list[int]:
    """Return the `ports` that other programs use."""
    taken = []
    for port in ports:
        try:
            for listener in await trio.open_tcp_listeners(port):
                await listener.aclose()
        except OSError:
            taken.append(port)
    return taken


def _check_ports(port: int, taken: Sequence[int] | None) -> list[Finding]:
    """Report whether a daemon could get its default ports."""
    if taken is None:
        return []
    if not taken:
        return [findings.ok("ports", f"ports {port} and {port + 1} are free for a node")]
    names = formats.listed(map(str, taken))
    text = f"another program uses port {names}, so a node would use a random free port"
    remedy = "if you use a firewall, choose a fixed port: `pxd start --listen HOST:PORT`"
    return [findings.note("ports", text, remedy)]


def _check_neighbors(probes: Sequence[multicast_probe.MulticastResult]) -> list[Finding]:
    hosts = sorted({host for probe in probes for host in probe.responders})
    text = f"pxd runs on this network at {formats.listed(hosts)}"
    return [findings.ok("neighbours", text)] if hosts else []
