"""Collects what `pxd bench --report` publishes.

It copies chosen fields only. Nodes become numbers, the few free texts are redacted, and nothing
that a server wrote in an answer or an error is kept.
"""

import contextlib
import getpass
import os
import platform
import re
import socket
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from pxd import hardware
from pxd.bench.answer_checks import AnswerCheck
from pxd.bench.metrics import LoadResult
from pxd.bench.redact import model_name, redact
from pxd.cluster.records import FastPath
from pxd.executors.environments import releases
from pxd.views.formats import device, gib, plural
from pxd.views.status_types import ClusterStatus, DeviceView, ModelView, NodeView


class ReportedStage(msgspec.Struct, frozen=True, kw_only=True):
    """Layers [start, end) of the model, or of its `draft` model."""

    device: str
    executor: str
    start: int
    end: int
    draft: bool
    state: str
    reason: str
    prefix_cache: bool
    restarts: int
    fast_paths: list[FastPath]


class ReportedNode(msgspec.Struct, frozen=True, kw_only=True):
    """`rtt_ms` and `link_gbs` are measured from the node that was `asked`."""

    asked: bool
    version: str
    devices: list[DeviceView]
    rtt_ms: float | None
    link_gbs: float | None
    stages: list[ReportedStage]


class ReportedModel(msgspec.Struct, frozen=True, kw_only=True):
    """`size` is the bytes of its weights."""

    layers: int
    size: int
    context: int
    kv_bits: int
    pipelines: int
    draft: str


class BenchReport(msgspec.Struct, frozen=True, kw_only=True):
    """`machine` and `versions` describe where the command ran. Only a pxd cluster has `served`
    and `nodes`. `problem` says why the report is incomplete."""

    model: str
    problem: str
    machine: str
    versions: list[str]
    served: ReportedModel | None
    nodes: list[ReportedNode]
    checks: list[AnswerCheck]
    loads: list[LoadResult]


def make_report(
    model: str,
    status: ClusterStatus | None,
    checks: Sequence[AnswerCheck],
    loads: Sequence[LoadResult],
    *,
    secrets: Iterable[str] = (),
    problem: str = "",
) -> BenchReport:
    """`model` is empty if no request succeeded. `secrets` are words to remove from free texts."""
    names = {*secrets, *_own_names(), *(node.name for node in (status.nodes if status else ()))}
    models = status.models if status else []
    served = next((each for each in models if each.name == model or not model), None)
    return BenchReport(
        model=model_name(served.name if served else model, names),
        problem=problem,
        machine=_machine(),
        versions=_versions(),
        served=_model(served, names) if served else None,
        nodes=list(_nodes(status, served, names)) if status else [],
        checks=[msgspec.structs.replace(check, evidence=()) for check in checks],
        loads=[msgspec.structs.replace(load, errors=load.error_kinds) for load in loads],
    )


def _own_names() -> Iterator[str]:
    yield from (socket.gethostname(), socket.gethostname().partition(".")[0])
    yield os.environ.get("SUDO_USER", "")
    # A container's user may have no name.
    with contextlib.suppress(KeyError, OSError):
        yield getpass.getuser()


def _machine() -> str:
    # A kernel's full release may name who built it.
    release = re.match(r"[\d.]*", platform.mac_ver()[0] or platform.release())
    system = f"{platform.system().replace('Darwin', 'macOS')} {release[0] if release else ''}"
    cores, memory = plural(os.cpu_count() or 1, "core"), gib(hardware.memory_total())
    return f"{device(hardware.device_name())}, {cores}, {memory}, {system} ({platform.machine()})"


def _versions() -> list[str]:
    versions = [f"Python {platform.python_version()}"]
    if driver := hardware.nvidia_driver():
        versions.append(f"NVIDIA driver {driver}")
    # SGLang has an environment of its own.
    return [*versions, *dict.fromkeys(map(releases, ("torch", "sglang")))]


def _model(model: ModelView, names: set[str]) -> ReportedModel:
    return ReportedModel(
        layers=model.layers,
        size=model.size,
        context=model.context,
        kv_bits=model.options.kv_bits,
        pipelines=len(model.pipelines),
        draft=model_name(model.draft, names),
    )


def _nodes(
    status: ClusterStatus, model: ModelView | None, names: set[str]
) -> Iterator[ReportedNode]:
    """The living nodes, the one that was asked first."""
    for node in sorted(status.nodes, key=lambda each: each.id != status.self_id):
        if node.live:
            yield ReportedNode(
                asked=node.id == status.self_id,
                version=node.version,
                devices=node.devices,
                rtt_ms=node.rtt_ms,
                link_gbs=node.link_gbs,
                stages=list(_stages(node, model, names)) if model else [],
            )


def _stages(node: NodeView, model: ModelView, names: set[str]) -> Iterator[ReportedStage]:
    for stage in node.stages:
        if stage.model in (model.name, model.draft):
            known = stage.device < len(node.devices)
            yield ReportedStage(
                device=node.devices[stage.device].label if known else "",
                executor=stage.executor,
                start=stage.start,
                end=stage.end,
                draft=stage.model != model.name,
                state=stage.state,
                reason=redact(stage.reason, names),
                prefix_cache=stage.capabilities.prefix_cache,
                restarts=stage.restarts,
                fast_paths=[FastPath(p.name, redact(p.reason, names)) for p in stage.fast_paths],
            )
