"""Renders the report of `pxd plan` for the terminal."""

from rich.console import Console, ConsoleOptions, RenderResult
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from pxd.planning.grouping.latency import FORM_GAIN
from pxd.planning.model import Allocation
from pxd.planning.result import PipelineEstimate, Spare
from pxd.units import layer_range
from pxd.views.faster_cable import CableGain
from pxd.views.formats import GIB, clean, gib, gib_of, listed, plural, rate, short_time
from pxd.views.groups import explain_no_group, format_group, gain_notes, no_group_note
from pxd.views.one_more_machine import WhatIfCandidate, tokens_per_s
from pxd.views.plan_report import (
    PlanReport,
    capacity,
    context_of,
    exceeds_own_context,
    group_called,
)
from pxd.views.shortage import explain_shortage
from pxd.views.speeds import THEORETICAL, format_speed
from pxd.views.tables import AMBER, BLUE, GREEN, GREY, RED, Column, bar, table

_INDENT = 2
_GAINS = "These gains are estimates"
_ASSUMED = "Not every family can be sharded; check `pxd status` once the model is loaded."


class PlanView:
    """Draws the report in the width it is given. No meaning depends on colour alone.

    Of a live cluster it shows only the speeds that were measured.
    """

    def __init__(self, report: PlanReport) -> None:
        self._report = report
        self._query = report.query
        self._inputs = report.query.inputs
        self._plan = report.plan
        self._is_live = report.query.measured is not None
        self._is_for_latency = report.query.prefer == "latency"
        self._memory = {offer.id: offer.memory for offer in self._inputs.offers}

    def __rich_console__(self, _: Console, options: ConsoleOptions) -> RenderResult:
        plan, width = self._plan, options.max_width - _INDENT
        model, shares = self._inputs.model, self._inputs.settings
        yield Text.assemble(
            ("pxd plan ", f"bold {BLUE}"),
            (clean(self._query.model), "bold"),
            f"  {plural(model.layers, 'layer')}, {gib(model.total_bytes)} of weights",
        )
        ratios = f"weights {shares.weight_share:.0%} and KV {shares.kv_share:.0%} of memory, "
        goal = "for latency" if self._is_for_latency else f"strategy {self._report.strategy}"
        yield Text(
            f"{goal}, {ratios if shares.has_ratios else ''}prompts of "
            f"{self._inputs.workload.prompt} tokens",
            GREY,
        )
        if model.vision:
            weights, working = gib(model.vision.weight_bytes), gib(model.vision.working_bytes)
            yield Text(
                f"vision encoder on the first stage: {weights} of weights, {working} for images",
                GREY,
            )
        elif self._query.why_no_images:
            yield Text(f"no images: {clean(self._query.why_no_images)}", AMBER)
        if exceeds_own_context(self._inputs):
            yield Text(
                f"the model's own context is {model.context:,} tokens; more needs a rope scaling "
                "that pxd supports",
                AMBER,
            )
        yield Text()
        if plan.shortage is None:
            peak = "" if self._is_live else f", {rate(tokens_per_s(plan))} tokens/s at most"
            context = (
                "" if shares.has_ratios else f", context of {context_of(self._report):,} tokens"
            )
            yield Text(f"{plural(len(plan.pipelines), 'pipeline')}{peak}{context}", GREEN)
            for number, pipeline in enumerate(plan.pipelines):
                yield from self._pipeline(number, pipeline, plan.estimates[number], width)
            if plan.spares:
                rows = [(self._name(each.node), _standby(each)) for each in plan.spares]
                yield from _section("spare", rows)
            yield from self._running()
            yield from self._grouping()
        else:
            reason = explain_shortage(plan.shortage, self._query.names)
            yield Text(f"✗ no pipeline: {clean(reason)}", RED)
            yield Text()
            yield Padding.indent(self._holdings(width), _INDENT)
        more = self._report.one_more
        rows = [(self._added(each), self._change(each)) for each in more.candidates]
        title = "one more machine" + ", for a single request" * self._is_for_latency
        yield from _section(title, rows or [(more.skipped or "", "")])
        if not self._is_live:
            yield from (Text(), Text(THEORETICAL, AMBER))
        elif rows and plan.shortage is None:
            many = "" if self._is_for_latency else ", for concurrent requests"
            yield Padding.indent(Text(f"{_GAINS}{many}.", AMBER), _INDENT)

    def _running(self) -> RenderResult:
        """The cluster's pipelines that the plan lacks: they move only for a clear gain."""
        planned = {pipeline.placement for pipeline in self._plan.pipelines}
        for placement, speed in (self._query.measured or {}).items():
            if placement not in planned:
                stages = (f"{self._name(node)} {layer_range(a, b)}" for node, a, b in placement)
                lines = [" → ".join(stages), *(format_speed(speed) if speed else ())]
                yield from _section("running now", [(line, "") for line in lines])

    def _grouping(self) -> RenderResult:
        """What groups gain, or would gain over other links."""
        choice, cables = self._report.grouping, self._report.cables
        notes = []
        if choice:
            slowdown, has_group = self._report.prompt_slowdown, bool(choice.basis.inputs.groups)
            notes = gain_notes(choice.gain, slowdown)
            if why := explain_no_group(choice.why_no_group, self._query.names):
                notes.append(no_group_note(why, has_group=has_group))
        is_apart = len({offer.node for offer in self._inputs.offers}) > 1
        if is_apart and cables is not None and not any(each.cable for each in cables):
            notes.append(
                "a faster cable would gain little or nothing for a single request (estimated)"
            )
        yield from map(Text, ["", *notes] if notes else ())
        if cables:
            option = "" if self._is_for_latency else " (--prefer latency)"
            title = f"single-request speed with a group{option} vs. without, estimated"
            yield from _section(title, list(map(self._cable, cables)))
        is_assumed = dict(self._inputs.model.shardings).keys() == {""}
        if is_assumed and (cables or (choice and choice.gain)):
            yield Text(_ASSUMED, GREY)

    def _cable(self, gain: CableGain) -> tuple[str, str]:
        text = f"{gain.gain:.1f} times as fast"
        if gain.ranks:
            text += f", on {listed(map(self._name, gain.ranks), 4)}"
        elif gain.gain >= FORM_GAIN:
            text += ", but prompts would take too long"
        return gain.cable or "these links", text

    def _speeds(self, pipeline: Allocation, estimate: PipelineEstimate) -> list[str]:
        """Words for the pipeline's heading, and lines to follow it."""
        if self._query.measured is not None:
            speed = self._query.measured.get(pipeline.placement)
            if self._query.measured and pipeline.placement not in self._query.measured:
                return ["differs from what is running"]
            return ["measured:", *format_speed(speed)] if speed else ["speed not measured yet"]
        peak = f"{rate(estimate.tokens_per_s)} tokens/s with {plural(estimate.requests, 'request')}"
        alone = f"{rate(1 / max(estimate.token_s, 1e-9))} tokens/s"
        first = f"first token after {short_time(estimate.ttft_s)}"
        return [f"{peak} at once", f"one request alone: {alone}, {first}"]

    def _pipeline(
        self, number: int, pipeline: Allocation, estimate: PipelineEstimate, width: int
    ) -> RenderResult:
        # A group has a row for each rank.
        rows = [
            (rank, each, number == estimate.bottleneck and not index)
            for number, (stage, each) in enumerate(
                zip(pipeline.stages, estimate.stages, strict=True)
            )
            for index, rank in enumerate(stage.ranks or (stage,))
        ]
        stages, times, slowest = zip(*rows, strict=True)
        total = self._inputs.model.layers
        nodes = (self._query.place(stage.node)["node"] for stage in stages)
        machines = [clean(self._query.machines.get(node, "")) for node in nodes]
        heading, *lines = self._speeds(pipeline, estimate)
        yield Text()
        yield Text().append(f"pipeline {number + 1}  ", "bold").append(heading)
        yield from (Padding.indent(Text(line), _INDENT) for line in lines)
        bars = [
            bar(stage.start, stage.end, total, _bar_width(width)).append(
                f" {layer_range(stage.start, stage.end)}"
            )
            for stage in stages
        ]
        taken = [
            gib_of(stage.weight_bytes + stage.kv_bytes, self._memory[stage.node])
            for stage in stages
        ]
        notes = ["◀ bottleneck" * (each and len(pipeline.stages) > 1) for each in slowest]
        columns = [
            Column(
                "node", [self._name(stage.node) for stage in stages], min_width=12, style="bold"
            ),
            Column("layers", bars),
            Column("memory", taken, rank=2, right=True),
        ]
        if not self._is_live:
            prompt = [short_time(each.prefill_s) for each in times]
            columns += [
                Column("token", [short_time(each.decode_s) for each in times], right=True),
                Column("prompt", prompt, rank=4, right=True),
                Column("hop", [short_time(each.hop_s) for each in times], rank=3, right=True),
                Column("", notes, rank=1, style=AMBER),
            ]
        if any(machines):
            columns.insert(1, Column("machine", machines, rank=5, style=GREY))
        yield Padding.indent(table(*columns, width=width), _INDENT)
        for stage in pipeline.stages:
            if group := group_called(self._report, stage.node):
                ranks = [(self._name(offer), share) for offer, share in group.ranks]
                text = format_group(ranks, group.collective, group.all_reduce_s)
                yield Padding.indent(Text(text, GREY), _INDENT)
            if stage.host_layers:
                experts = f"the experts of {plural(stage.host_layers, 'layer')}"
                note = f"{self._name(stage.node)} offloads {experts} to the CPU"
                yield Padding.indent(Text(note, GREY), _INDENT)

    def _holdings(self, width: int) -> Table:
        """Show how many layers each node could hold."""
        total, offers = self._inputs.model.layers, self._inputs.offers
        held = [min(capacity(offer, self._inputs), total) for offer in offers]
        bars = [
            bar(0, count, total, _bar_width(width)).append(f" {count} of {total} layers")
            for count in held
        ]
        return table(
            Column("node", [self._name(offer.id) for offer in offers], min_width=12, style="bold"),
            Column("memory", [gib(offer.memory) for offer in offers], right=True),
            Column("holds at most, without KV", bars),
            width=width,
        )

    def _name(self, offer: str) -> str:
        node, *device = self._query.place(offer).values()
        return clean(" ".join((self._query.names.get(node, node), *device)))

    def _added(self, candidate: WhatIfCandidate) -> str:
        like = self._query.names.get(candidate.like or "", candidate.like)
        return clean(candidate.machine or f"another like {like}")

    def _change(self, candidate: WhatIfCandidate) -> str:
        """Say what one more machine would change."""
        if candidate.missing_gib is not None:
            return f"still {gib(candidate.missing_gib * GIB)} missing"
        speed = f"{rate(candidate.tokens_per_s)} tokens/s"
        if self._plan.shortage is not None:
            return "fits" if self._is_live else f"fits, {speed}"
        percent = candidate.percent
        change = f"{percent:+d}%" if percent else "no more than now"
        if percent >= 200:
            change = f"{1 + percent / 100:.0f} times as fast"
        if candidate.pipelines > 1 == len(self._plan.pipelines):
            change += f", {candidate.pipelines} pipelines"
        return change if self._is_live else f"{speed} ({change})"


def _bar_width(width: int) -> int:
    return min(16, max(6, width // 8))


def _standby(spare: Spare) -> str:
    if spare.end == spare.start:
        return "holds nothing useful"
    return f"can stand in for {layer_range(spare.start, spare.end)}"


def _section(title: str, rows: list[tuple[str, str]]) -> RenderResult:
    grid = Table.grid(padding=(0, 2, 0, 0))
    for name, text in rows:
        grid.add_row(Text(name), Text(text))
    yield Text()
    yield Text(title, "bold")
    yield Padding.indent(grid, _INDENT)
