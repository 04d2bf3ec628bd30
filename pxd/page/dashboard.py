"""Turns the cluster's status into the labels and bars that the web page's templates show.

It must show at a glance whether the cluster is healthy and what limits it, with one node or with
fifty.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import zip_longest

import msgspec

from pxd.cluster.records import StageReport
from pxd.page.model_list import DiskItem, ModelListItem, disk_items, loaded_percent, model_items
from pxd.units import layer_range
from pxd.views.chat_models import chat_models, vision_models
from pxd.views.events import EventLine, event_lines
from pxd.views.formats import (
    GIB,
    clean,
    device,
    gib,
    listed,
    plural,
    rate,
    short_time,
)
from pxd.views.groups import group_notes, report_key, shard_words, slowest_name, stage_name
from pxd.views.speeds import speed_words
from pxd.views.status_text import (
    Health,
    StatusText,
    condition,
    context_words,
    model_sentence,
    node_state,
    short_name,
    stage_state,
)
from pxd.views.status_types import (
    ClusterStatus,
    KvView,
    ModelView,
    NodeView,
    PipelineMetrics,
    PipelineStageView,
    SpeedMetrics,
)
from pxd.views.stored import disk_notes

HUES = 8
"""Up to this many machines get their own colour from the style sheet. With more, only problems
stand out."""
MAX_DETAILS = 3
"""Up to this many pipelines, each shows its own metrics."""
FULL = 0.9
"""The KV cache usage from which it counts as the bottleneck."""
_ICONS = {"metal": "mac", "cuda": "gpu", "rocm": "gpu"}
"""The icon for each kind of device. All others get the CPU icon."""
_ORDER = {"suspect": 0, "dead": 0, "alive": 1, "left": 2}


class Segment(msgspec.Struct, frozen=True):
    """A piece of a bar, `size` layers long. Without a name nobody holds these layers."""

    size: int
    name: str = ""
    layers: str = ""
    hue: int = 0
    state: str = "ready"
    words: str = ""
    slowest: bool = False


class PipelineRow(msgspec.Struct, frozen=True):
    """One pipeline of a model: all its layers, from the first to the last."""

    parts: list[Segment]
    speed: str
    details: str
    token_ms: float
    """How long a token takes through all parts; 0 if not known."""
    token_time: str
    """The same, formatted."""
    breakdown: list[Segment]
    """Where this time goes, in microseconds; empty if not known."""
    kind: str = ""
    is_running: bool = False
    """Whether it has running requests."""


class ModelCard(msgspec.Struct, frozen=True):
    name: str
    state: str
    speed: str
    """Tokens per second for a single request; empty if not known."""
    rows: list[PipelineRow]
    context: str
    notes: list[str]
    summary: str


class MachineCard(msgspec.Struct, frozen=True):
    id: str
    name: str
    state: str
    offline_state: str
    hue: int
    icon: str
    devices: list[str]
    memory: str
    roles: list[str]
    is_drained: bool
    """Whether somebody took it out of service."""
    drained_until: str
    """When that ends, in ISO 8601; empty if it does not."""
    can_drain: bool
    """Whether it is in service, or still holds layers that a forced drain would free."""
    bars: list[tuple[str, str, list[Segment]]]
    """For each stage: its model, its device if there are several, and where it lies in the
    model."""


class Dashboard(msgspec.Struct, frozen=True):
    health: Health
    headline: str
    limit: str
    count: str
    """How many machines there are, and how many of them are online."""
    machines: list[MachineCard]
    models: list[ModelCard]
    problems: list[tuple[str, str]]
    events: list[EventLine]
    """Newest first."""
    model_list: list[ModelListItem]
    disks: list[DiskItem]
    disk_notes: list[str]
    inspecting: str
    """The model that this node is examining."""
    me: str
    served: list[tuple[str, str]]
    vision: list[str]
    """Those of `served` that see images."""


def build_dashboard(status: ClusterStatus) -> Dashboard:
    return _Builder(status).dashboard()


class _Builder:
    def __init__(self, status: ClusterStatus) -> None:
        self._status = status
        self._words = StatusText(status)
        self._name, self._place = self._words.name, self._words.place
        colourful = len(status.nodes) <= HUES
        self._hues = {
            node.id: number if colourful else 0 for number, node in enumerate(status.nodes)
        }
        self._layers = {model.name: model.layers for model in status.models}
        self._reports = {
            report_key(node.id, stage.model, stage): stage
            for node in status.nodes
            for stage in node.stages
        }

    def dashboard(self) -> Dashboard:
        status = self._status
        models = [self._model(model) for model in status.models]
        nodes = sorted(status.nodes, key=lambda node: _ORDER[node.state])
        headline = self._words.headline()
        return Dashboard(
            health=headline.health,
            headline=headline.text,
            limit=self._limit(),
            count=self._words.count(),
            machines=[self._machine(node) for node in nodes],
            models=models,
            problems=self._words.problems(),
            events=event_lines(reversed(status.events), status.nodes),
            model_list=model_items(status),
            disks=disk_items(status),
            disk_notes=disk_notes(status),
            inspecting="" if status.downloads else clean(status.inspecting),
            me=self._name(status.self_id),
            served=[(clean(name), state) for name, state in chat_models(status).items()],
            vision=[clean(name) for name in vision_models(status)],
        )

    def _limit(self) -> str:
        """What would have to change first for more speed."""
        waiting = sum(node.waiting for node in self._status.nodes if node.state == "alive")
        if waiting:
            return f"{plural(waiting, 'request')} in the queue"
        for model in self._status.models:
            for kv in model.kv:
                if kv.total and 1 - kv.free / kv.total >= FULL:
                    return f"The KV cache of {short_name(model.name)} is nearly full"
        for model in self._status.models:
            if (
                model.state == "loading"
                and (loaded := loaded_percent(self._status, model.name)) is not None
            ):
                return f"{loaded}% of {short_name(model.name)} is loaded"
        for model in self._status.models:
            chains = zip(model.pipelines, model.metrics, strict=False)
            slowest = {
                name: None
                for chain, metrics in chains
                if metrics.measured and (name := slowest_name(metrics.measured, chain, self._place))
            }
            if slowest:
                verb = "limits" if len(slowest) == 1 else "limit"
                return f"{listed(slowest)} {verb} the speed of {short_name(model.name)}"
        if len(self._status.nodes) == 1 and self._status.models:
            return "This machine works alone: another one would share the layers"
        return ""

    def _model(self, model: ModelView) -> ModelCard:
        rows = [
            self._row(model, chain, metrics, kv)
            for chain, metrics, kv in zip_longest(model.pipelines, model.metrics, model.kv)
            if chain
        ]
        rows += [self._row(model, chain, None, None, "retiring") for chain in model.retiring]
        nodes = dict.fromkeys(
            n for chain in model.pipelines for stage in chain for n in stage.nodes
        )
        name = clean(model.name)
        on = f" on {listed(map(self._name, nodes))}" if nodes else ""
        speeds = [row.speed for row in rows if row.speed]
        said = (self._reason(model), model.warning, model.context_note, *model.lacks)
        notes = group_notes(model, self._place) + [clean(note) for note in said if note]
        if spares := self._words.spares(model):
            notes.append(spares)
        if len(model.pipelines) > MAX_DETAILS:
            notes.append(f"{len(model.pipelines)} replicas serve in parallel")
        return ModelCard(
            name=name,
            state=condition(model),
            speed=max(speeds, key=float, default=""),
            rows=rows,
            context=context_words(model) if model.context else "",
            notes=notes,
            summary=model_sentence(model) + on,
        )

    def _row(
        self,
        model: ModelView,
        chain: Sequence[PipelineStageView],
        metrics: PipelineMetrics | None,
        kv: KvView | None,
        kind: str = "",
    ) -> PipelineRow:
        measured = (metrics and metrics.measured) or SpeedMetrics()
        slowest = measured.bottleneck, measured.bottleneck_device
        parts = [
            Segment(
                size=stage.end - stage.start,
                name=stage_name(stage, self._place),
                layers=layer_range(stage.start, stage.end),
                hue=self._hues.get(stage.node, 0),
                state=_kind(stage.state),
                words=stage_state(stage.state, self._report(model.name, stage)),
                slowest=len(chain) > 1 and slowest == (stage.node, stage.device),
            )
            for stage in chain
        ]
        few, token_ms = len(model.pipelines) <= MAX_DETAILS, measured.token_ms or 0.0
        words = speed_words(measured) if few else []
        if few and kv and kv.total and kv.free < kv.total:
            words.append(f"{max(1 - kv.free / kv.total, 0.01):.0%} of the KV cache in use")
        speed = rate(1000 / token_ms) if token_ms else ""
        is_running = any(
            node.id == chain[0].node and node.state == "alive" and node.running > 0
            for node in self._status.nodes
        )
        breakdown = self._breakdown(model.name, chain, token_ms, measured.network_ms) if few else []
        token_time = short_time(token_ms / 1000)
        return PipelineRow(
            parts, speed, " · ".join(words), token_ms, token_time, breakdown, kind, is_running
        )

    def _report(self, model: str, stage: PipelineStageView) -> StageReport | None:
        return self._reports.get(report_key(stage.node, model, stage))

    def _breakdown(
        self, model: str, chain: Sequence[PipelineStageView], token_ms: float, network_ms: float
    ) -> list[Segment]:
        """Where the time of a token goes: to the machines' computing, the network, and waiting."""
        reports = [self._report(model, stage) for stage in chain]
        shares = [report.decode_s * 1000 if report else 0.0 for report in reports]
        # With speculation, a token takes less than a step.
        if not all(shares) or sum(shares) > 1.2 * token_ms:
            return []
        rest = max(token_ms - sum(shares), 0.0)
        network = min(network_ms, rest)
        found = [
            *(
                (
                    stage_name(stage, self._place),
                    share,
                    self._hues.get(stage.node, 0),
                    "ready",
                )
                for stage, share in zip(chain, shares, strict=True)
            ),
            ("network", network, 0, "network"),
            ("waiting", rest - network, 0, "waiting"),
        ]
        return [
            Segment(
                size=round(ms * 1000), name=name, words=short_time(ms / 1000), hue=hue, state=state
            )
            for name, ms, hue, state in found
            if ms >= token_ms / 100
        ]

    def _reason(self, model: ModelView) -> str:
        """Why a model is in its state. While it loads, bars say all but what the machines do."""
        if model.state != "loading":
            return model.reason
        stages = [report for report in self._reports.values() if report.model == model.name]
        return "; ".join(dict.fromkeys(each.reason for each in stages if each.reason))

    def _machine(self, node: NodeView) -> MachineCard:
        name = self._name(node.id)
        more = {
            "relay": node.relay and node.state == "alive",
            f"{node.running} running": node.running,
            f"{node.waiting} waiting": node.waiting,
        }
        roles = self._words.roles(node) + [role for role, has in more.items() if has]
        roles += self._words.limits(node)
        end = node.drained_until
        if len(self._status.nodes) == 1:
            roles = [role for role in roles if role not in ("this node", "leader")]
        devices = [
            f"{clean(each.label)} · {gib(each.memory_gib * GIB)} · {device(each.name)}"
            for each in node.devices
            if len(node.devices) > 1
        ]
        only = device(node.device.partition(": ")[2] or node.device)
        return MachineCard(
            id=node.id,
            name=name,
            state=node.state,
            offline_state="" if node.state == "alive" else node_state(node),
            hue=self._hues[node.id],
            icon=_ICONS.get(node.device.partition(":")[0], "cpu"),
            devices=[] if node.endpoint else devices or [only],
            memory="" if node.endpoint else gib(node.memory_gib * GIB),
            roles=roles,
            is_drained=node.drained,
            drained_until=datetime.fromtimestamp(end, UTC).isoformat() if end else "",
            can_drain=not node.endpoint and (not node.drained or bool(node.stages)),
            bars=[
                (
                    clean(stage.model),
                    clean(node.label(stage.device)),
                    self._position_bar(node, stage),
                )
                for stage in node.stages
            ],
        )

    def _position_bar(self, node: NodeView, stage: StageReport) -> list[Segment]:
        total = max(self._layers.get(stage.model, 0), stage.end)
        held = Segment(
            size=stage.end - stage.start,
            name=self._name(node.id),
            layers=", ".join(
                filter(None, (layer_range(stage.start, stage.end), shard_words(stage)))
            ),
            hue=self._hues[node.id],
            state=_kind(stage.state),
            words=stage_state(stage.state, stage),
        )
        return [
            part
            for part in (Segment(stage.start), held, Segment(total - stage.end))
            if part.size > 0
        ]


def _kind(state: str) -> str:
    if state in ("failed", "dead", "left", "drained"):
        return "failed"
    return "ready" if state == "ready" else "loading"
