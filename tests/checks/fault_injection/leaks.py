"""Finds leaks in an idle cluster: processes, file descriptors, threads, requests, blocks, and
processes that spin."""

import os
from collections import Counter
from contextlib import suppress

import msgspec
import psutil
import trio

from pxd.cluster.plans import SPARE_PREFIX
from tests.checks.fault_injection.cluster import RUN_VARIABLE, Cluster, Node, Status

SPARE_DESCRIPTORS = 8
"""A daemon may have this many more open than at the start: a leader has other connections."""

SPARE_THREADS = 8
QUIET_S = 45.0
POLL_S = 1.0
IDLE_S, IDLE_SHARE = 2.0, 0.05
"""In so long, an idle executor may take this share of a core."""


class ResourceUsage(msgspec.Struct, frozen=True, kw_only=True):
    """One daemon's resources. `kinds` of file descriptors are known only on Linux."""

    descriptors: int
    threads: int
    kinds: dict[str, int] = {}


def resource_usage(node: Node) -> ResourceUsage:
    daemon = node.program.family()[0]
    return ResourceUsage(
        descriptors=daemon.num_fds(), threads=daemon.num_threads(), kinds=_kinds(daemon.pid)
    )


def _kinds(pid: int) -> dict[str, int]:
    if not psutil.LINUX:
        return {}
    found: Counter[str] = Counter()
    for descriptor in os.listdir(f"/proc/{pid}/fd"):
        try:
            target = os.readlink(f"/proc/{pid}/fd/{descriptor}")
        except FileNotFoundError:
            continue
        kind, separator, _ = target.partition(":")
        found[kind if separator and kind != "anon_inode" else target] += 1
    return dict(found)


def processes(root: str) -> set[int]:
    """All that daemons of this run have started, whoever its parent is by now."""
    return {
        process.pid
        for process in psutil.process_iter(["environ", "status"])
        if (process.info["environ"] or {}).get(RUN_VARIABLE) == root
        and process.info["status"] != psutil.STATUS_ZOMBIE
    }


def growth(name: str, before: ResourceUsage, now: ResourceUsage) -> list[str]:
    """Describe the resources that have grown too much."""
    found = []
    extra = now.descriptors - before.descriptors
    if extra > SPARE_DESCRIPTORS:
        kinds = Counter(now.kinds)
        kinds.subtract(before.kinds)
        shown = ", ".join(f"{count} {kind}" for kind, count in kinds.most_common() if count > 0)
        found.append(f"{name}: {extra} file descriptors more than at the start: {shown}")
    if (extra := now.threads - before.threads) > SPARE_THREADS:
        found.append(f"{name}: {extra} threads more than at the start")
    return found


def requests(name: str, status: Status) -> list[str]:
    return [
        f"{name} says that {node['name']} holds {node['running']} running and "
        f"{node['waiting']} waiting requests"
        for node in status["nodes"]
        if node["running"] or node["waiting"]
    ]


def blocks(name: str, status: Status) -> list[str]:
    """KV blocks that were not freed, at the heads of pipelines or at their stages. A spare keeps
    its session."""
    held = [
        f"{name} says that {node['name']} holds {stage['num_held_blocks']} KV blocks of "
        f"[{stage['start']},{stage['end']})"
        for node in status["nodes"]
        for stage in node["stages"]
        if stage["num_held_blocks"] and not stage["pipeline"].startswith(SPARE_PREFIX)
    ]
    return held + [
        f"{name} says that pipeline {number} of {model['name']} has {kv['free']} free KV blocks "
        f"of {kv['total']}"
        for model in status["models"]
        for number, kv in enumerate(model["kv"], 1)
        if kv["free"] != kv["total"] or not kv["total"]
    ]


def orphans(cluster: Cluster) -> list[str]:
    families = [process.pid for node in cluster.nodes for process in node.program.family()]
    left = processes(str(cluster.root)) - set(families)
    return [f"process {pid} belongs to no daemon" for pid in sorted(left)]


async def spinning(cluster: Cluster) -> list[str]:
    """The executors that compute although there are no requests."""
    executors = [(node.name, each) for node in cluster.nodes for each in node.executors()]

    def cpu_seconds() -> dict[tuple[str, int], float]:
        found = {}
        for name, executor in executors:
            with suppress(psutil.NoSuchProcess):
                found[name, executor.pid] = sum(executor.cpu_times()[:2])
        return found

    before = cpu_seconds()
    await trio.sleep(IDLE_S)
    shares = {key: (seconds - before[key]) / IDLE_S for key, seconds in cpu_seconds().items()}
    return [
        f"executor {pid} of {name} is idle, but takes {share:.0%} of a core"
        for (name, pid), share in shares.items()
        if share > IDLE_SHARE
    ]


async def leaks(cluster: Cluster, before: dict[str, ResourceUsage]) -> list[str]:
    """Describe all current leaks."""
    found = orphans(cluster)
    for node in cluster.nodes:
        status = await node.status()
        found += [*requests(node.name, status), *blocks(node.name, status)] if status else []
        found += [] if status else [f"{node.name} does not respond"]
        found += growth(node.name, before[node.name], resource_usage(node))
    return found or await spinning(cluster)


async def quiet(cluster: Cluster, before: dict[str, ResourceUsage]) -> list[str]:
    """Wait for the idle cluster to free its resources, and return the leaks that remain."""
    left: list[str] = []
    with trio.move_on_after(QUIET_S):
        while left := await leaks(cluster, before):
            await trio.sleep(POLL_S)
    return left
