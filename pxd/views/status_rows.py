"""Arranges the status in the rows that the terminal and the page both draw."""

from collections.abc import Sequence
from itertools import zip_longest
from typing import Literal

import msgspec

from pxd.api_types.status import (
    ClusterStatus,
    KvView,
    ModelView,
    NodeView,
    PipelineStageView,
    SpeculationView,
    SpeedMetrics,
)
from pxd.cluster.reports import OVERLOADED_S, StageReport
from pxd.units import format_layer_range
from pxd.views.formats import sanitize
from pxd.views.messages import sanitize_message, with_lines
from pxd.views.speeds import format_speed
from pxd.views.status_text import NODE_STATES, StatusText

_NODE_STATE_ORDER = {"alive": 0, "suspect": 1, "dead": 2, "left": 3}


class Note(msgspec.Struct, frozen=True):
    """A line below a model. A `reason` explains its state."""

    text: str
    kind: Literal["info", "warning", "reason"] = "info"


class StageRow(msgspec.Struct, frozen=True):
    view: PipelineStageView
    report: StageReport | None
    name: str
    layers: str
    state: str
    """The state in `report` unless that is "ready", and otherwise the state in `view`."""
    label: str
    """The state in words. Its progress is shown with its machine."""


class PipelineRow(msgspec.Struct, frozen=True):
    stages: list[StageRow]
    is_retiring: bool
    speed: SpeedMetrics | None
    """None until it is measured."""
    facts: list[str]
    """Its speed, and how full its KV cache is."""


class StatusRows(StatusText):
    """Joins the planned stages with what their nodes report, as rows for display."""

    def __init__(self, status: ClusterStatus) -> None:
        super().__init__(status)
        self._reports = {
            (node.id, stage.device, stage.model, stage.start, stage.end): stage
            for node in status.nodes
            for stage in node.stages
        }

    def sorted_nodes(self) -> list[NodeView]:
        """Return the nodes sorted by state and name, the online ones first."""
        return sorted(
            self._status.nodes, key=lambda node: (_NODE_STATE_ORDER[node.state], node.name, node.id)
        )

    def total_layers(self, stage: StageReport) -> int:
        """Return the number of layers of a stage's model, or `stage.end` if that is unknown."""
        layers = (model.layers for model in self._status.models if model.name == stage.model)
        return max((stage.end, *layers))

    def build_pipeline_rows(self, model: ModelView) -> list[PipelineRow]:
        """Return a row for each of a model's pipelines, the retiring ones last."""
        rows = []
        # `metrics` and `kv` are empty for an encoder.
        for stages, metrics, kv in zip_longest(model.pipelines, model.metrics, model.kv):
            if stages:
                speed = metrics.measured if metrics else None
                rows.append(self._pipeline_row(model, stages, speed, kv))
        for stages in model.retiring:
            rows.append(self._pipeline_row(model, stages, is_retiring=True))
        return rows

    def list_notes(self, model: ModelView) -> list[Note]:
        """Return the lines to show below a model, including the reason for its state."""
        reason = reason_without_progress(self._status, model)
        if model.needs_excluded_device and model.state == "failed":
            return [Note(sanitize_message(reason), "reason")]  # All else would distract from it.
        notes = [
            Note(sanitize_message(reason), "reason"),
            Note(sanitize_message(model.decode_mismatch), "warning"),
            Note(sanitize_message(model.degraded), "warning"),
            _describe_requests(model),
            Note(self.describe_resilience(model)),
            Note(_format_speculation(model.speculation) if model.speculation else ""),
            Note(
                sanitize_message(model.context_note), "warning" if model.context_warning else "info"
            ),
            *(Note(sanitize_message(lack)) for lack in model.lacks),
            Note(sanitize_message(model.warning), "warning"),
        ]
        return [note for note in notes if note.text]

    def _pipeline_row(
        self,
        model: ModelView,
        stages: Sequence[PipelineStageView],
        speed: SpeedMetrics | None = None,
        kv: KvView | None = None,
        *,
        is_retiring: bool = False,
    ) -> PipelineRow:
        if any(stage.state != "ready" for stage in stages):
            speed = None
        facts = format_speed(speed) if speed else []
        if kv and kv.free < kv.total:
            usage = max(1 - kv.free / kv.total, 0.01)  # A cache in use never shows 0%.
            facts.append(f"KV cache {usage:.0%} in use")
        rows = [self._stage_row(model, stage) for stage in stages]
        return PipelineRow(rows, is_retiring, speed, facts)

    def _stage_row(self, model: ModelView, stage: PipelineStageView) -> StageRow:
        report = self._reports.get((stage.node, stage.device, model.name, stage.start, stage.end))
        state = report.state if report and report.state != "ready" else stage.state
        name = self.device_name(stage.node, stage.device)
        layers = format_layer_range(stage.start, stage.end)
        return StageRow(stage, report, name, layers, state, NODE_STATES.get(state, sanitize(state)))


def reason_without_progress(status: ClusterStatus, model: ModelView) -> str:
    """Explain a model's state without its loading progress, for use beside progress bars."""
    lists_progress = model.state == "loading" and model.cause == "stages"
    if model.reason and not lists_progress:
        return model.reason
    # A download has its own line, but only the stage says why it has stalled.
    moving = (download for download in status.downloads if download.bytes_per_s != 0)
    downloading = {download.node for download in moving if download.model == model.name}
    stages = (stage for node in status.nodes if node.id not in downloading for stage in node.stages)
    loading = (stage for stage in stages if stage.state == "loading")
    reasons = (stage.reason for stage in loading if stage.model == model.name)
    return "; ".join(dict.fromkeys(filter(None, reasons)))


def _format_speculation(view: SpeculationView) -> str:
    method = "draft model and prompt lookup" if view.mtp else "prompt lookup"
    gain = f" ({view.tokens_per_step:.1f} tokens per step)" if view.tokens_per_step else ""
    return f"Speculative decoding: {method}{gain}"


def _describe_requests(model: ModelView) -> Note:
    counts = model.requests
    if not counts.waiting:
        return Note("")
    text = f"Requests: {counts.running} running, {counts.waiting} waiting."
    if counts.is_overloaded:
        text += f" The queue has lasted over {OVERLOADED_S:.0f} s"
    text = sanitize_message(with_lines(text, *model.queue_remedies))
    return Note(text, "warning" if counts.is_overloaded else "info")
