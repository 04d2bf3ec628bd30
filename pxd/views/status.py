"""Draws what a node knows of its cluster, for `pxd status`."""

from collections.abc import Callable
from typing import NamedTuple

import msgspec
from rich.columns import Columns
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from pxd.api_types.events import Event
from pxd.api_types.status import ClusterStatus, DeviceView, ModelView, NodeView
from pxd.cluster.model_names import join_adapter, split_adapter
from pxd.cluster.reports import StageReport
from pxd.units import format_layer_range
from pxd.views.drain import format_until_suffix
from pxd.views.events import build_event_lines, build_event_table, select_recent_events
from pxd.views.formats import format_duration, sanitize, shorten_device_name
from pxd.views.messages import wrap_message
from pxd.views.speeds import NOT_MEASURED, format_device_speed
from pxd.views.status_rows import PipelineRow, StatusRows
from pxd.views.status_text import (
    format_context,
    format_memory_use,
    format_model_state,
    format_node_state,
    format_stage_state,
)
from pxd.views.stored import describe_downloads
from pxd.views.tables import (
    AMBER,
    BLUE,
    GREEN,
    GREY,
    RED,
    Column,
    WrappedText,
    build_table,
    draw_bar,
    total_width,
)

_OK_STATES = ("alive", "ready", "serving")
_ERROR_STATES = ("dead", "failed", "no_memory", "interrupted")
_STATE_SYMBOLS = {"alive": "●", "serving": "●", "suspect": "◐", "loading": "◐"}
_HEALTH_COLORS = {"ok": GREEN, "busy": AMBER, "error": RED}


class _DeviceRow(NamedTuple):
    node: NodeView
    device_index: int
    device: DeviceView


class Overview:
    """Draws the status in the width it is given. No meaning depends on color alone."""

    def __init__(self, status: ClusterStatus) -> None:
        self._status = status
        self._rows = StatusRows(status)
        self.node_name = self._rows.node_name

    def __rich_console__(self, _: Console, options: ConsoleOptions) -> RenderResult:
        yield self._heading(options.max_width)
        yield Text()
        yield self.models(options.max_width)
        yield Text()
        yield self._node_table(options.max_width)
        for line in describe_downloads(self._status):
            yield WrappedText(line, BLUE)
        if problems := self._rows.list_problems():
            grid = Table.grid(padding=(0, 1, 0, 0))
            grid.add_column(style=AMBER, no_wrap=True)
            for name, problem in problems:
                grid.add_row(Text(f"! {name}"), WrappedText(problem))
            yield Text()
            yield grid
        if events := select_recent_events(self._status.events, notable=5, routine=1):
            yield Text("\nlatest events; `pxd events` shows all", GREY)
            yield build_event_table(
                build_event_lines(map(self._without_repeated_reason, events), self._status.nodes)
            )

    def _without_repeated_reason(self, event: Event) -> Event:
        """Drop an event's reason if the screen already shows it with a model or a machine."""
        status = self._status
        shown = [model.reason for model in (*status.models, *status.pending)]
        shown += [node.lost_answers.reason for node in status.nodes if node.lost_answers]
        if any(event.reason.removesuffix(" …") in reason for reason in shown):
            return msgspec.structs.replace(event, reason="")
        return event

    def models(self, width: int) -> RenderableType:
        """List the models with their pipelines, and why those that are waited for have none."""
        models = (*self._status.models, *self._status.pending)
        if not models:
            if self._status.epoch is None:
                return _draw_state("waiting", "no plan yet")
            return Text("no model is loaded; a request or `pxd pin NAME` loads one")
        return Group(*(part for model in models for part in self._draw_model(model, width)))

    def _heading(self, width: int) -> Text:
        status = self._status
        headline = self._rows.headline()
        return Text.assemble(
            ("pxd ", f"bold {BLUE}"),
            (self.node_name(status.self_id), "bold"),
            f"  {sanitize(status.http)}",
            (f"  up {format_duration(status.uptime)}  {sanitize(status.version)}\n", GREY),
            (wrap_message(headline.text, width), _HEALTH_COLORS[headline.health]),
            (
                f"\n{self._rows.format_machine_count()} · leader {self.node_name(status.leader)}",
                GREY,
            ),
        )

    def _draw_model(self, model: ModelView, width: int) -> list[RenderableType]:
        below: list[RenderableType] = []
        for row in self._rows.build_pipeline_rows(model):
            below += _draw_pipeline(row, width - 2)
            facts = _list_pipeline_facts(model, row)
            if facts:
                below.append(Padding.indent(WrappedText("; ".join(facts), GREY), 2))
        styles = {"info": GREY, "warning": AMBER, "reason": _state_color(model.state)}
        for note in self._rows.list_notes(model):
            prefix = "! " if note.kind == "warning" else ""
            below.append(WrappedText(prefix + note.text, styles[note.kind]))
        return [_draw_model_heading(model), *(Padding.indent(line, 2) for line in below)]

    def _node_table(self, width: int) -> Table:
        """Build a table with a row for each device. A node's own cells are in its first row."""
        rows = [
            _DeviceRow(node, device_index, view)
            for node in self._rows.sorted_nodes()
            for device_index, view in enumerate(node.shown_devices)
        ]

        def node_cells(draw: Callable[[NodeView], Text | str]) -> list[Text | str]:
            return [draw(row.node) if row.device_index == 0 else "" for row in rows]

        bar_width = min(16, max(5, width // 10))
        names = Column(
            "machine", node_cells(lambda node: self.node_name(node.id)), min_width=12, style="bold"
        )
        states = Column(
            "state", node_cells(lambda node: _draw_state(node.state, format_node_state(node)))
        )
        layers = Column("layers", [self._draw_layers(row, bar_width) for row in rows], min_width=32)
        return build_table(
            names,
            states,
            Column("role", node_cells(self._format_roles), priority=2, style=GREY),
            *_build_device_columns(rows, width - total_width(names, states, layers), width),
            layers,
            Column("requests", node_cells(self._format_requests), priority=3),
            Column("rtt", node_cells(_format_rtt), priority=4, align_right=True),
            Column("speed", [_format_speed_cell(row.device) for row in rows], priority=5),
            width=width,
        )

    def _format_roles(self, node: NodeView) -> str:
        # A drain is noted beside the layers, as a narrow screen has no room for this column.
        return ", ".join(role for role in self._rows.list_roles(node) if role != "drained") or "-"

    def _draw_layers(self, row: _DeviceRow, bar_width: int) -> Text:
        """Draw a line for each stage on a device. A node's first row also lists its limits."""
        models = {stage.model for node in self._status.nodes for stage in node.stages}
        lines = [
            self._draw_stage(stage, bar_width, show_model=len(models) > 1)
            for stage in row.node.stages
            if stage.device == row.device_index
        ]
        notes = self._rows.list_limits(row.node)
        if row.node.drained:
            notes.insert(0, f"drained{format_until_suffix(row.node.drained_until)}")
        if row.device_index == 0 and notes:
            lines.append(Text(", ".join(notes), GREY))
        return Text("\n").join(lines) if lines else Text("-", GREY)

    def _format_requests(self, node: NodeView) -> str:
        """Describe a node's load. Only a pipeline's first node counts; the rest refer to it."""
        if not node.live:
            return "-"
        if node.running or node.waiting:
            waiting = f", {node.waiting} waiting" if node.waiting else ""
            return f"{node.running} running{waiting}"
        busy_ids = {member.id for member in self._status.nodes if member.running}
        for model in self._status.models:
            for placement in (*model.pipelines, *model.retiring):
                takes_part = any(node.id == stage.node for stage in placement)
                if takes_part and placement[0].node in busy_ids:
                    return f"see {self.node_name(placement[0].node)}"
        return "idle"

    def _draw_stage(self, stage: StageReport, width: int, *, show_model: bool) -> Text:
        """Draw the stage's position among all layers, and its state."""
        color = _state_color(stage.state)
        total = self._rows.total_layers(stage)
        done = stage.progress if stage.state == "loading" else 1.0
        text = draw_bar(stage.start, stage.end, total, width, color=color, done=done)
        text.append(f" {format_layer_range(stage.start, stage.end)} ")
        if show_model:
            # On the same line, it would push the state off a narrow screen.
            text = Text(f"{sanitize(stage.model)}\n").append(text)
        text.append(format_stage_state(stage), color)
        if stage.executor:
            text.append(f" {sanitize(stage.executor)}", GREY)
        return text


def _draw_model_heading(model: ModelView) -> Columns:
    """Draw a model's state, name and context. A part that does not fit goes to the next line."""
    title = _draw_state(model.state, format_model_state(model))
    title.append(f"  {sanitize(model.name)}", "bold")
    title.no_wrap = False
    title.overflow = "fold"
    parts = [title]
    if model.context:
        parts.append(Text(f"  {format_context(model)}", AMBER if model.context_warning else GREY))
    base, adapter = split_adapter(model.source)
    if adapter:
        parts.append(Text(f"  {sanitize(join_adapter(base, adapter))}", GREY))
    return Columns(parts, padding=0)


def _list_pipeline_facts(model: ModelView, row: PipelineRow) -> list[str]:
    is_ready = all(stage.state == "ready" for stage in row.stages)
    facts = []
    if model.metrics and is_ready and not row.speed and not row.is_retiring:
        facts.append(NOT_MEASURED)
    facts += row.facts
    return facts


def _draw_pipeline(row: PipelineRow, width: int) -> list[Text]:
    """Draw the stages in order, in lines that break between them."""
    lines = [Text.assemble(("retiring: " if row.is_retiring else "", GREY))]
    for number, stage in enumerate(row.stages):
        arrow = " → " if number > 0 else ""
        text = Text.assemble((arrow, GREY), (stage.name, "bold"), f" {stage.layers}")
        if stage.state not in ("ready", "loading"):  # The table shows how far a load is.
            text.append(f" {stage.label}", _state_color(stage.state))
        if number > 0 and lines[-1].cell_len + text.cell_len > width:
            lines.append(Text(" "))
        lines[-1].append(text)
    return lines


def _state_color(state: str) -> str:
    """Return the color for the state of a node, a stage or a model."""
    if state in _OK_STATES:
        return GREEN
    if state in _ERROR_STATES:
        return RED
    return GREY if state == "left" else AMBER


def _draw_state(state: str, text: str) -> Text:
    symbol = "✗" if state in _ERROR_STATES else _STATE_SYMBOLS.get(state, "○")
    return Text(no_wrap=True).append(f"{symbol} {text}", _state_color(state))


def _format_rtt(node: NodeView) -> str:
    return "-" if node.rtt_ms is None else f"{node.rtt_ms:.1f} ms"


def _build_device_columns(
    rows: list[_DeviceRow], free_width: int, screen_width: int
) -> list[Column]:
    """Show each device's name and memory: side by side if they fit, else stacked."""
    names = [shorten_device_name(f"{row.device.label} {row.device.name}".strip()) for row in rows]
    memory = [format_memory_use(row.node, row.device) for row in rows]
    name_column = Column("device", names)
    memory_column = Column("memory", memory, align_right=True)
    if total_width(name_column, memory_column) <= free_width:
        return [name_column, memory_column]
    cells = [f"{name}\n{used}" for name, used in zip(names, memory, strict=True)]
    # From 80 columns on, the table makes room for this column by narrowing the others.
    priority = 0 if screen_width >= 80 else 1
    return [Column("device, memory", cells, priority=priority, min_width=memory_column.width)]


def _format_speed_cell(view: DeviceView) -> str:
    return format_device_speed(view.tflops, view.bandwidth_gbs) if view.tflops else "-"
