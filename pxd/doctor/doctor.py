"""Runs the checks of `pxd doctor`: collects facts concurrently, then evaluates them in order.

There are two entry points: `Doctor.examine` inside a running daemon, and `examine_without_daemon`
in the CLI when no daemon answers. Both first run all slow probes at once, under one deadline. A
probe that fails or is late gives None, which its check must accept. The checks then turn the
results into findings, in the order in which the report shows them.
"""

import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import trio

import pxd
from pxd.api_types.status import ClusterStatus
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
    reachability,
    refused_peers,
    slow_links,
    versions_and_files,
    wsl,
)
from pxd.doctor.announced_addresses import check_announced
from pxd.doctor.cuda import check_cuda
from pxd.doctor.executor_check import (
    NO_ENGINE_NEEDED,
    check_downgrades,
    check_executors,
    check_images,
    check_llama_cpp,
    check_several_devices,
)
from pxd.doctor.facts import Facts, gather_facts, list_interfaces
from pxd.doctor.findings import DoctorReport, Finding
from pxd.doctor.firewall_rules import Port
from pxd.doctor.sandbox_check import check_sandbox
from pxd.doctor.vulkan import check_vulkan
from pxd.executors.devices import measure_for_gguf, measure_primary_device
from pxd.executors.executor_choice import add_preferred_executor
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.executors.unusable_gpu import LOST_GPU, UNUSED_GPU
from pxd.machine import hardware
from pxd.p2p.address.local_network_privacy import is_local_network_denied
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.measure.clock_offset import CLOCK, ClockProber
from pxd.p2p.nat.dial_back import DIAL, DialBackService
from pxd.serving.cluster_state.view import Cluster
from pxd.settings import DEFAULT_LISTEN, Settings, parse_endpoint
from pxd.views import formats

log = logging.getLogger(__name__)

DEADLINE_S = 9.0
"""Time limit for all checks that wait for something, so that the report comes within 10 s."""

NO_DAEMON_DEADLINE_S = 30.0
"""Time limit without a daemon, where starting an executor takes most of the time."""


async def run_probes(seconds: float, **probes: Callable[[], Awaitable[Any]]) -> dict[str, Any]:
    """Run `probes` concurrently. Return their results by name, with None for failed or slow
    ones."""
    results = dict.fromkeys(probes)

    async def run(name: str) -> None:
        try:
            results[name] = await probes[name]()
        except Exception:
            # One failed probe must not cost the user all the others.
            log.exception("a diagnostic test failed; this is a bug in pxd")

    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for name in probes:
                nursery.start_soon(run, name)
    return results


def run_check(check: Callable[..., list[Finding]], *arguments: Any) -> list[Finding]:
    """Run `check`. If it fails, its finding says so, and the others are not affected."""
    try:
        return check(*arguments)
    except Exception:
        subject = check.__name__.removeprefix("check_")
        log.exception("the doctor's check of %s failed; this is a bug in pxd", subject)
        text = "this check crashed, which is a bug in pxd"
        return [findings.note(subject, text, "`pxd logs` has details")]


def _in_thread(call: Callable[..., object], *arguments: object) -> Callable[[], Awaitable[object]]:
    return partial(trio.to_thread.run_sync, call, *arguments, abandon_on_cancel=True)


def _build_report(
    node: str, start_time: float, results: Sequence[Finding], *, daemon: bool
) -> DoctorReport:
    return DoctorReport(
        node=node,
        version=pxd.__version__,
        daemon=daemon,
        healthy=all(finding.level != "problem" for finding in results),
        seconds=round(time.monotonic() - start_time, 2),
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
            start_time = time.monotonic()
            cluster = self._cluster
            facts = gather_facts(self._network, cluster.members, self._status(), self._settings)
            sources = cluster.model_settings.sources_of(cluster.choice.names)
            probed = await run_probes(
                DEADLINE_S,
                firewalls=partial(firewall.detect_firewalls, _required_ports(*facts.ports)),
                dial_reports=partial(reachability.request_dial_backs, self._network, facts),
                multicast=partial(multicast_probe.probe_interfaces, facts.interfaces),
                clock_offsets=partial(
                    clocks.measure_offsets, self._clock, self._network, facts.connected_peers
                ),
                machine=_in_thread(disk_and_memory.measure, self._settings.files),
                file_findings=_in_thread(versions_and_files.check_files, facts, sources),
                gpu_maker=_in_thread(hardware.gpu_maker),
                wsl_mode=wsl.detect_networking_mode,
            )
        firewalls = probed["firewalls"]
        dial_reports = probed["dial_reports"]
        machine = probed["machine"]
        listen_port, _ = facts.ports
        device = next(iter(facts.own_record.devices), None)
        # Other programs cannot fill a GPU's own memory, or RAM that is set aside for it.
        is_in_ram = device is not None and not (device.has_own_memory or device.carve_out)
        offered_bytes = facts.own_record.memory if is_in_ram else None
        results = [
            *run_check(cluster_health.check_daemon, facts),
            *run_check(cluster_health.check_models, facts),
            *run_check(reachability.check_reach, facts, dial_reports, firewalls),
            *run_check(check_announced, facts, dial_reports),
            *run_check(wsl.check_nat, probed["wsl_mode"], facts.ports),
            *run_check(
                firewall.check_firewall,
                firewalls,
                reachability.is_reachable(dial_reports),
                listen_port,
            ),
            *(
                _check_local_network()
                or run_check(multicast.check_multicast, facts, probed["multicast"], firewalls)
            ),
            *run_check(refused_peers.check_refusals, facts),
            *run_check(versions_and_files.check_versions, facts),
            *run_check(versions_and_files.check_models, facts),
            *(probed["file_findings"] or ()),
            *(
                run_check(clocks.check_clocks, probed["clock_offsets"])
                if facts.connected_peers
                else ()
            ),
            *run_check(slow_links.check_links, facts),
            *run_check(disk_and_memory.check_disk, machine),
            *run_check(disk_and_memory.check_memory, machine, offered_bytes),
            *self._check_engines(facts, probed["gpu_maker"] or ""),
            *run_check(check_sandbox, self._settings.data_dir),
        ]
        return _build_report(self._settings.name, start_time, results, daemon=True)

    def _check_engines(self, facts: Facts, gpu_maker: str) -> list[Finding]:
        """Check this node's executors and devices. `gpu_maker` is empty if there is no GPU."""
        devices = facts.own_record.devices
        device = devices[0] if devices else None
        if device is None:
            results = [NO_ENGINE_NEEDED]
        else:
            # The node files its problems under keys; the 0 is the index of the first device.
            problem_key = UNUSED_GPU if device.kind == "cpu" else f"{LOST_GPU} 0"
            gpu_problem = self._cluster.problem_of(problem_key)
            # An unused GPU is worth a warning only if the user has not chosen the devices.
            wants_gpu = self._settings.devices == "auto"
            expected_gpu = gpu_maker if wants_gpu else ""
            results = run_check(check_executors, device, gpu_problem, expected_gpu)
            results += run_check(check_llama_cpp, devices, expected_gpu)
            if wants_gpu:
                results += run_check(check_vulkan, devices)
            if self._settings.devices != "cpu":
                results += run_check(check_cuda)
        results += run_check(check_images, device)
        results += run_check(check_downgrades, facts.own_record)
        results += run_check(check_several_devices, facts.own_record)
        return results


def _check_local_network() -> list[Finding]:
    """Report if macOS denies local network access, which explains any failure of multicast."""
    return (
        local_network.report_denied_access(list_interfaces()) if is_local_network_denied() else []
    )


def _required_ports(listen: int, data: int) -> list[Port]:
    """Return the ports that a firewall must let through."""
    return [("tcp", listen), ("tcp", data), firewall.MDNS]


async def examine_without_daemon(
    settings: Settings, first_finding: Finding, *, is_unresponsive: bool = False
) -> DoctorReport:
    """Examine this machine without a daemon.

    Args:
        first_finding: The report's first finding, which says why there is no daemon to ask.
        is_unresponsive: A daemon runs but does not respond, so its ports are expected to be taken.
    """
    start_time = time.monotonic()
    _, port = parse_endpoint(DEFAULT_LISTEN)
    data_port = port + 1
    probed = await run_probes(
        NO_DAEMON_DEADLINE_S,
        firewalls=partial(firewall.detect_firewalls, _required_ports(port, data_port)),
        multicast=partial(multicast_probe.probe_interfaces, list_interfaces()),
        device=_measure_device,
        gguf_measurement=measure_for_gguf,
        machine=_in_thread(disk_and_memory.measure, settings.files),
        taken_ports=partial(_find_taken_ports, [port, data_port]),
        gpu_maker=_in_thread(hardware.gpu_maker),
        wsl_mode=wsl.detect_networking_mode,
    )
    firewalls = probed["firewalls"]
    probes = probed["multicast"]
    gguf_measurement = probed["gguf_measurement"]
    machine = probed["machine"]
    gpu_maker = probed["gpu_maker"]
    device, failure = probed["device"] or (None, "it took too long")
    gguf_devices = gguf_measurement[0] if gguf_measurement else ()
    results = [
        first_finding,
        *([] if is_unresponsive else _check_ports(port, probed["taken_ports"])),
        *run_check(wsl.check_nat, probed["wsl_mode"], (port, data_port)),
        *run_check(firewall.check_firewall, firewalls, None, port),
        *(_check_local_network() or run_check(multicast.check_loopback, probes, firewalls)),
        *_check_neighbors(probes or ()),
        *run_check(disk_and_memory.check_disk, machine),
        *run_check(disk_and_memory.check_memory, machine, None),
        *run_check(check_executors, device, failure, gpu_maker or ""),
        *(run_check(check_llama_cpp, gguf_devices, gpu_maker or "") if gguf_measurement else ()),
        *(run_check(check_vulkan, gguf_devices) if gguf_measurement else ()),
        *run_check(check_cuda),
        *run_check(check_images, device),
        *run_check(check_sandbox, settings.data_dir),
    ]
    return _build_report(settings.name, start_time, results, daemon=False)


async def _measure_device() -> tuple[Device | None, str]:
    """Measure the device as a daemon would. Also return why there is none, or why no GPU."""
    try:
        device, unused_gpu_reason = await measure_primary_device("auto", NO_DAEMON_DEADLINE_S - 2)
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
        return [findings.ok("ports", f"ports {port} and {port + 1} are free for pxd")]
    names = formats.format_list(map(str, taken))
    text = f"another program uses port {names}, so pxd would use a random free port"
    remedy = "if you use a firewall, choose a fixed port: `pxd start --listen HOST:PORT`"
    return [findings.note("ports", text, remedy)]


def _check_neighbors(probes: Sequence[multicast_probe.MulticastResult]) -> list[Finding]:
    hosts = sorted({host for probe in probes for host in probe.responders})
    text = f"pxd runs on this network at {formats.format_list(hosts)}"
    return [findings.ok("neighbours", text)] if hosts else []
