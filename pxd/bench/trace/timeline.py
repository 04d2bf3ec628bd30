"""Arranges a recording's steps in tracks, and finds the bottleneck of each pipeline, if it has one.

A step goes around its pipeline: through each stage, over the link to the next one, and from the
last stage back to the head. Each stage and each such hop gets a track.

The bottleneck follows from each resource's utilization, as in operational analysis (Denning and
Buzen, 1978). A stage is in use while it computes. A link can carry several steps at once, and its
latency costs nothing while the receiver has other work. So a link counts as in use only while a
step is on it *and* the receiving stage is idle. Both directions count together, because no clock
can tell which of them is the slow one.

Times are in seconds.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import msgspec

from pxd.api_types.trace import StepSpan
from pxd.bench.trace.recording import Steps
from pxd.units import format_layer_range
from pxd.views.formats import sanitize

SATURATED_SHARE = 0.85
"""A stage that is this busy would gain little from any link."""
DOMINANT_SHARE = 0.5
DOMINANT_RATIO = 2.0
"""Stages take turns with a lone request, so none is saturated. But one that takes this share of the
time, and this many times as long as any other part, still sets that request's speed."""
MIN_LINK_SHARE = 0.15
"""A link that holds up its receiver for less of the time is not what limits a pipeline."""
LINK_WEIGHT = 2.0
"""A good network removes nearly all of a link's time. A machine twice as fast removes only half of
a stage's."""

Interval = tuple[float, float]
StepKey = tuple[int, int]
"""A session, and a step's number in it."""


class Transit(NamedTuple):
    """A step on its way from one stage to the next, or back to the head."""

    sent_at: float
    arrived_at: float
    step: int


@dataclass
class StageTrack:
    machine: str
    name: str
    complete_until: float
    spans: dict[StepKey, StepSpan] = field(default_factory=dict)

    @property
    def busy_intervals(self) -> list[Interval]:
        return [(span.started_at, span.ended_at) for span in self.spans.values()]


class LinkTrack(NamedTuple):
    sender: StageTrack
    receiver: StageTrack
    transits: list[Transit]


class PipelineTracks(NamedTuple):
    """The tracks of one pipeline, in the order in which a step passes them."""

    model: str
    tracks: list[StageTrack | LinkTrack]


class Utilization(msgspec.Struct, frozen=True):
    kind: Literal["stage", "link"]
    name: str
    busy_s: float
    share: float
    """`busy_s` as a fraction of the time from the pipeline's first step to its last."""


class PipelineSummary(msgspec.Struct, frozen=True):
    model: str
    duration_s: float
    parts: list[Utilization]
    """The stages in their order, and then the links."""
    bottleneck: Utilization | None
    """None if no stage or link is the limit, because too few requests ran at once."""


def build_tracks(machines: Sequence[Steps]) -> list[PipelineTracks]:
    """Return the tracks of each pipeline that has run a step, the earliest pipeline first."""
    stages: dict[str, dict[int, StageTrack]] = defaultdict(dict)
    spans = ((span, steps) for steps in machines for span in steps.spans)
    first_spans: dict[str, StepSpan] = {}
    for span, steps in sorted(spans, key=lambda pair: pair[0].started_at):
        stage = span.stage
        first_spans.setdefault(stage.pipeline, span)
        tracks = stages[stage.pipeline]
        if stage.index not in tracks:
            name = f"{steps.machine}, layers {format_layer_range(stage.start, stage.end)}"
            tracks[stage.index] = StageTrack(steps.machine, name, steps.complete_until)
        tracks[stage.index].complete_until = steps.complete_until  # It may have restarted.
        tracks[stage.index].spans[span.session, span.step] = span

    returns: dict[str, dict[StepKey, float]] = defaultdict(dict)
    for steps in machines:
        for step_return in steps.returns:
            key = step_return.session, step_return.step
            # A result may be sent again, and the head uses the first.
            returns[step_return.pipeline].setdefault(key, step_return.arrived_at)
    return [
        PipelineTracks(
            sanitize(span.stage.model),
            _add_links(stages[pipeline], span.stage.num_stages, returns[pipeline]),
        )
        for pipeline, span in first_spans.items()
    ]


def _add_links(
    stages: dict[int, StageTrack], num_stages: int, returns: dict[StepKey, float]
) -> list[StageTrack | LinkTrack]:
    """Put a link behind each stage whose successor is among the `stages`, which are by index."""
    tracks: list[StageTrack | LinkTrack] = []
    for index, sender in sorted(stages.items()):
        tracks.append(sender)
        is_last = index + 1 >= num_stages
        receiver = stages.get(0 if is_last else index + 1)
        if receiver is None or receiver is sender:
            continue
        if is_last:
            arrivals = returns
        else:
            arrivals = {key: span.arrived_at for key, span in receiver.spans.items()}
        transits = [
            # The error of the clocks can exceed a fast link's latency.
            Transit(span.ended_at, max(arrivals[key], span.ended_at), span.step)
            for key, span in sender.spans.items()
            if key in arrivals
        ]
        tracks.append(LinkTrack(sender, receiver, transits))
    return tracks


def summarize_pipeline(pipeline: PipelineTracks) -> PipelineSummary:
    """Measure the utilization of each stage, and of the link between each two machines."""
    stages = [track for track in pipeline.tracks if isinstance(track, StageTrack)]
    busy = [interval for stage in stages for interval in stage.busy_intervals]
    # A stage whose last steps are missing would seem idle.
    ended_at = min(max(end for _, end in busy), *(stage.complete_until for stage in stages))
    duration_s = max(ended_at - min(start for start, _ in busy), 0.0)

    def measure(kind: Literal["stage", "link"], name: str, times: list[Interval]) -> Utilization:
        busy_s = sum(end - start for start, end in _subtract(times, [(ended_at, math.inf)]))
        return Utilization(kind, name, busy_s, busy_s / duration_s if duration_s > 0 else 0.0)

    waits: dict[str, list[Interval]] = defaultdict(list)
    for link in pipeline.tracks:
        if isinstance(link, LinkTrack):
            first, second = sorted((link.sender.machine, link.receiver.machine))
            name = f"between {first} and {second}" if first != second else f"within {first}"
            transits = [(transit.sent_at, transit.arrived_at) for transit in link.transits]
            waits[f"the link {name}"] += _subtract(transits, link.receiver.busy_intervals)
    parts = [
        *(measure("stage", stage.name, stage.busy_intervals) for stage in stages),
        *(measure("link", name, times) for name, times in waits.items()),
    ]
    return PipelineSummary(pipeline.model, duration_s, parts, _find_bottleneck(parts))


def _find_bottleneck(parts: Sequence[Utilization]) -> Utilization | None:
    """Return a saturated or dominant stage, or else a link whose improvement would gain more than
    any stage's. To be the busiest does not make a stage the limit."""
    stage = max((part for part in parts if part.kind == "stage"), key=lambda part: part.share)
    runner_up = max((part.share for part in parts if part is not stage), default=1.0)
    is_dominant = stage.share >= max(DOMINANT_SHARE, DOMINANT_RATIO * runner_up)
    if stage.share >= SATURATED_SHARE or is_dominant:
        return stage
    min_share = max(MIN_LINK_SHARE, stage.share / LINK_WEIGHT)
    slow_links = (part for part in parts if part.kind == "link" and part.share >= min_share)
    return max(slow_links, key=lambda part: part.share, default=None)


def _merge(intervals: Iterable[Interval]) -> list[Interval]:
    """Return the union of the intervals, sorted and without overlap."""
    merged: list[Interval] = []
    for start, end in sorted(intervals):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end)
        elif end > start:
            merged.append((start, end))
    return merged


def _subtract(intervals: Iterable[Interval], holes: Iterable[Interval]) -> list[Interval]:
    """Return the parts of `intervals` that lie outside all `holes`."""
    remaining = _merge(holes)[::-1]  # The earliest is at the end, where it is cheap to remove.
    parts = []
    for start, end in _merge(intervals):
        while remaining and remaining[-1][0] < end:
            hole_start, hole_end = remaining[-1]
            if hole_start > start:
                parts.append((start, hole_start))
            start = max(start, hole_end)
            if hole_end > end:
                break  # It may cover some of the next interval too.
            remaining.pop()
        if start < end:
            parts.append((start, end))
    return parts
