"""Turns the cluster's status into the labels and bars that the web page's templates show.

It must show at a glance whether the cluster is healthy and what limits it, with one node or with
fifty.

A model runs as one or more pipelines, and a pipeline consists of stages: ranges of layers on one
device. A model's card has a bar for each pipeline, and a machine's card one for its memory.
`sanitize` makes text from other nodes fit for display.
"""

import math
from datetime import UTC, datetime

import msgspec

from pxd.api_types.status import (
    ClusterStatus,
    ModelView,
    NodeView,
    SpeedMetrics,
)
from pxd.cluster.records import GPU_KINDS
from pxd.cluster.reports import StageReport
from pxd.units import format_layer_range
from pxd.views.chat_models import capabilities_by_model, chat_model_states
from pxd.views.events import EventLine, build_event_lines
from pxd.views.formats import (
    format_latency,
    format_list,
    format_rate,
    sanitize,
    shorten_device_name,
)
from pxd.views.status_rows import Note, PipelineRow, StatusRows
from pxd.views.status_text import (
    Health,
    describe_model_state,
    format_context,
    format_memory_use,
    format_model_state,
    format_node_state,
    format_stage_state,
    short_model_name,
)
from pxd.views.stored import disk_notes
from pxd.web.model_list import (
    DiskItem,
    ModelListItem,
    build_disk_items,
    build_model_items,
    describe_weights,
)

NUM_MACHINE_COLORS = 8
"""Up to this many machines get their own color from the style sheet. With more, only problems
stand out."""
MAX_DETAILED_PIPELINES = 3
"""Up to this many pipelines, each shows its own metrics."""
KV_FULL_THRESHOLD = 0.9
"""The KV cache usage from which it counts as the bottleneck."""
_ICONS = {"metal": "mac", **dict.fromkeys(GPU_KINDS, "gpu")}
"""The icon for each kind of device. All others get the CPU icon."""


class Segment(msgspec.Struct, frozen=True):
    """A piece of a bar.

    `size` is its relative width: layers in a bar of layers, and microseconds in a bar of time.
    """

    size: int
    name: str
    layers: str = ""
    hue: int = 0
    """The number of the machine's color in the style sheet."""
    state: str = "ready"
    label: str = ""


class PipelineBar(msgspec.Struct, frozen=True):
    """One pipeline of a model: all its layers, from the first to the last."""

    parts: list[Segment]
    speed: str
    details: str
    token_ms: float
    """How long a token takes through all parts; 0 if not known."""
    token_time: str
    """`token_ms`, formatted."""
    breakdown: list[Segment]
    """Where this time goes, in microseconds; empty if not known."""
    kind: str = ""
    """The word `retiring` for a pipeline that is on its way out, or else empty."""
    is_running: bool = False
    """Whether it has running requests."""


class ModelCard(msgspec.Struct, frozen=True):
    name: str
    state: str
    speed: str
    """Tokens per second for a single request; empty if not known."""
    rows: list[PipelineBar]
    facts: str
    notes: list[Note]
    summary: str


class MemoryBar(msgspec.Struct, frozen=True):
    """How much of a device's memory is in use."""

    percent: int
    text: str


class MachineCard(msgspec.Struct, frozen=True):
    id: str
    name: str
    state: str
    offline_state: str
    hue: int
    icon: str
    devices: list[str]
    memory: list[MemoryBar]
    roles: list[str]
    is_drained: bool
    """Whether somebody took it out of service."""
    drained_until: str
    """When the drain ends, in ISO 8601; empty if it has no end."""
    can_drain: bool
    """Whether it is in service, or still holds layers that a forced drain would free."""
    stages: list[str]
    """A line for each range of layers that the machine holds."""


class ChatModel(msgspec.Struct, frozen=True):
    """A model that the chat offers."""

    name: str
    state: str
    capabilities: list[str]
    context: int
    """In tokens; 0 unless the model is loaded."""


class Dashboard(msgspec.Struct, frozen=True):
    health: Health
    headline: str
    bottleneck: str
    """A sentence on what limits the speed most; empty if nothing stands out."""
    machine_count: str
    """How many machines there are, and how many of them are online."""
    machines: list[MachineCard]
    models: list[ModelCard]
    problems: list[tuple[str, str]]
    events: list[EventLine]
    """Newest first."""
    model_list: list[ModelListItem]
    disks: list[DiskItem]
    disk_notes: list[str]
    describing: str
    """The model whose files this node is checking, and the current step; empty if none."""
    node_name: str
    """This node's name."""
    served: list[ChatModel]


def build_dashboard(status: ClusterStatus) -> Dashboard:
    return _DashboardBuilder(status).dashboard()


class _DashboardBuilder:
    def __init__(self, status: ClusterStatus) -> None:
        self._status = status
        self._rows = StatusRows(status)
        self._name = self._rows.node_name
        model_names = {model.name for model in (*status.models, *status.pending)}
        self._only_model = model_names.pop() if len(model_names) == 1 else None
        """The model that need not be named again, because the page shows no other."""
        colorful = len(status.nodes) <= NUM_MACHINE_COLORS
        self._hues = {
            node.id: number if colorful else 0 for number, node in enumerate(status.nodes)
        }

    def dashboard(self) -> Dashboard:
        status = self._status
        models = [self._model_card(model) for model in (*status.models, *status.pending)]
        # Among fifty cards, those with a problem must come first.
        nodes = sorted(
            self._rows.sorted_nodes(), key=lambda node: node.state not in ("suspect", "dead")
        )
        headline = self._rows.headline()
        return Dashboard(
            health=headline.health,
            headline=headline.text,
            bottleneck=self._describe_bottleneck(),
            machine_count=self._rows.format_machine_count(),
            machines=[self._machine_card(node) for node in nodes],
            models=models,
            problems=self._rows.list_problems(),
            events=build_event_lines(reversed(status.events), status.nodes),
            model_list=build_model_items(status),
            disks=build_disk_items(status),
            disk_notes=disk_notes(status),
            describing="" if status.downloads else sanitize(status.describing),
            node_name=self._name(status.self_id),
            served=_list_chat_models(status),
        )

    def _describe_bottleneck(self) -> str:
        """Say what limits the cluster's speed most, or return "" if nothing stands out."""
        for model in self._status.models:
            for kv in model.kv:
                if kv.total and 1 - kv.free / kv.total >= KV_FULL_THRESHOLD:
                    return f"The KV cache{self._of_model(model)} is nearly full"
        for progress in self._status.progress.values():
            if progress.label:
                return str(progress)
        if len(self._status.nodes) == 1 and self._status.models:
            return "This is the only machine: add another to share the load"
        return ""

    def _of_model(self, model: ModelView) -> str:
        return "" if model.name == self._only_model else f" of {short_model_name(model.name)}"

    def _list_facts(self, model: ModelView) -> list[str]:
        details = {stored.name: stored.details for stored in self._status.stored}
        facts = describe_weights(details[model.name]) if model.name in details else []
        if model.context:
            facts.append(format_context(model))
        return facts

    def _model_card(self, model: ModelView) -> ModelCard:
        rows = [self._pipeline_bar(model, row) for row in self._rows.build_pipeline_rows(model)]
        nodes = dict.fromkeys(stage.node for placement in model.pipelines for stage in placement)
        name = sanitize(model.name)
        location = f" on {format_list(map(self._name, nodes))}" if nodes else ""
        speeds = [row.speed for row in rows if row.speed]
        notes = self._rows.list_notes(model)
        if len(model.pipelines) > MAX_DETAILED_PIPELINES:
            notes.append(Note(f"{len(model.pipelines)} replicas serve in parallel"))
        return ModelCard(
            name=name,
            state=format_model_state(model),
            speed=max(speeds, key=float, default=""),
            rows=rows,
            facts=" · ".join(self._list_facts(model)),
            notes=notes,
            summary=describe_model_state(model) + location,
        )

    def _pipeline_bar(self, model: ModelView, row: PipelineRow) -> PipelineBar:
        parts = [
            Segment(
                size=stage.view.end - stage.view.start,
                name=stage.name,
                layers=stage.layers,
                hue=self._hues.get(stage.view.node, 0),
                state=_segment_state(stage.state),
                label=stage.label,
            )
            for stage in row.stages
        ]
        measured = row.speed or SpeedMetrics()
        token_ms = measured.token_ms or 0.0
        shows_details = len(model.pipelines) <= MAX_DETAILED_PIPELINES
        head_id = row.stages[0].view.node
        return PipelineBar(
            parts=parts,
            speed=format_rate(1000 / token_ms) if token_ms else "",
            details=" · ".join(row.facts) if shows_details else "",
            token_ms=token_ms,
            token_time=format_latency(token_ms / 1000),
            breakdown=self._breakdown(row, token_ms, measured.network_ms) if shows_details else [],
            kind="retiring" if row.is_retiring else "",
            is_running=any(
                node.id == head_id and node.state == "alive" and node.running > 0
                for node in self._status.nodes
            ),
        )

    def _breakdown(self, row: PipelineRow, token_ms: float, network_ms: float) -> list[Segment]:
        """Split a token's time into each stage's computing, the network, and waiting."""
        compute_ms = [
            stage.report.current_decode_s * 1000 if stage.report else 0.0 for stage in row.stages
        ]
        # Show nothing if a stage is unmeasured, or if the stages add up to clearly more than a
        # token's time. That happens with speculation, where one step yields several tokens.
        if not all(compute_ms) or sum(compute_ms) > 1.2 * token_ms:
            return []
        # The stages are timed apart from the whole, so their sum can exceed it a little.
        scale = min(1.0, token_ms / sum(compute_ms))
        compute_ms = [stage_ms * scale for stage_ms in compute_ms]
        other_ms = max(token_ms - sum(compute_ms), 0.0)
        network_ms = min(network_ms, other_ms)
        segments = []

        def add_segment(name: str, duration_ms: float, state: str, hue: int = 0) -> None:
            # Leave out slivers below 1%.
            if duration_ms >= token_ms / 100:
                label = format_latency(duration_ms / 1000)
                size = round(duration_ms * 1000)
                segments.append(Segment(size=size, name=name, label=label, hue=hue, state=state))

        for stage, stage_ms in zip(row.stages, compute_ms, strict=True):
            add_segment(stage.name, stage_ms, "ready", self._hues.get(stage.view.node, 0))
        add_segment("network", network_ms, "network")
        add_segment("waiting", other_ms - network_ms, "waiting")
        return segments

    def _roles(self, node: NodeView) -> list[str]:
        roles = list(self._rows.list_roles(node))
        if node.relay and node.state == "alive":
            roles.append("relay")
        if node.running:
            roles.append(f"{node.running} running")
        roles += self._rows.list_limits(node)
        if len(self._status.nodes) == 1:
            return [role for role in roles if role not in ("this machine", "leader")]
        return roles

    def _machine_card(self, node: NodeView) -> MachineCard:
        drain_end = node.drained_until
        return MachineCard(
            id=node.id,
            name=self._name(node.id),
            state=node.state,
            offline_state="" if node.state == "alive" else format_node_state(node),
            hue=self._hues[node.id],
            icon=_ICONS.get(node.device.partition(":")[0], "cpu"),
            devices=_device_labels(node),
            memory=_build_memory_bars(node),
            roles=self._roles(node),
            is_drained=node.drained,
            drained_until=datetime.fromtimestamp(drain_end, UTC).isoformat() if drain_end else "",
            can_drain=not node.endpoint and (not node.drained or bool(node.stages)),
            stages=[_describe_stage(node, stage, self._only_model) for stage in node.stages],
        )


def _list_chat_models(status: ClusterStatus) -> list[ChatModel]:
    capabilities = capabilities_by_model(status)
    contexts = {model.name: model.context for model in status.models}
    return [
        ChatModel(
            sanitize(name),
            state,
            capabilities.get(name, []),
            contexts.get(status.model_of(name), 0),
        )
        for name, state in chat_model_states(status).items()
    ]


def _build_memory_bars(node: NodeView) -> list[MemoryBar]:
    bars = []
    for view in node.shown_devices:
        if not view.memory_gib:
            continue
        percent = min(100, math.ceil(100 * view.memory_used_gib / view.memory_gib))
        text = format_memory_use(node, view)
        if view.label:
            text = f"{sanitize(view.label)} · {text}"
        bars.append(MemoryBar(percent, text))
    return bars


def _describe_stage(node: NodeView, stage: StageReport, only_model: str | None) -> str:
    """Describe a stage, such as "demo: layers 1–4 on cuda:0, loading 40%"."""
    text = f"layers {format_layer_range(stage.start, stage.end)}"
    if stage.model != only_model:
        text = f"{short_model_name(stage.model)}: {text}"
    if device_label := node.label(stage.device):
        text += f" on {sanitize(device_label)}"
    state = format_stage_state(stage)
    if state != "ready":
        text += f", {state}"
    return text


def _device_labels(node: NodeView) -> list[str]:
    # An endpoint only serves the API, and runs no layers.
    if node.endpoint:
        return []
    if len(node.devices) <= 1:
        # `node.device` is "KIND: NAME", or only the kind.
        return [shorten_device_name(node.device.partition(": ")[2] or node.device)]
    return [f"{sanitize(view.label)} · {shorten_device_name(view.name)}" for view in node.devices]


def _segment_state(state: str) -> str:
    if state in ("failed", "dead", "left", "drained", "unlinked"):
        return "failed"
    return "ready" if state == "ready" else "loading"
