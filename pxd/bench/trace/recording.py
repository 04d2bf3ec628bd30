"""Collects the nodes' steps, and converts their times to one clock.

The machines' clocks may differ by any amount, and a step takes milliseconds. So each reading also
measures a node's offset from the clock of the node that asks, by Cristian's algorithm
("Probabilistic clock synchronization", 1989): the reply is taken to be made in the middle of the
round trip. The error is at most half of that round trip, so only the fastest ones count. A line
through them follows the clocks' drift, which can be 3 ms a minute.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import linear_regression
from typing import NamedTuple

from msgspec.structs import replace

from pxd.api_types.trace import (
    ClusterReading,
    LogPosition,
    NodeReading,
    QueueWait,
    StepReturn,
    StepSpan,
)
from pxd.views.formats import sanitize

MAX_ENTRIES = 200_000
"""Bounds the memory to about 200 MB, and the file to about 50 MB. That is a quarter of an hour of
two stages at 75 steps a second. Viewers get slow with more."""
CLOCK_WINDOW_S = 10.0
"""Each such period contributes its fastest round trip."""


class ClockSample(NamedTuple):
    round_trip_s: float
    remote_time: float
    offset_s: float
    """What to add to a remote time."""


class Steps(NamedTuple):
    """The steps of one machine, on the common clock."""

    machine: str
    spans: list[StepSpan]
    returns: list[StepReturn]
    complete_until: float
    """When the machine last answered, if it then fell silent; else infinity."""


@dataclass
class _Source:
    """One run of one daemon. A restart begins another, with a new clock."""

    name: str
    spans: list[StepSpan] = field(default_factory=list)
    returns: list[StepReturn] = field(default_factory=list)
    clock_samples: dict[int, ClockSample] = field(default_factory=dict)
    """The fastest sample of each period of `CLOCK_WINDOW_S`, by the number of the period."""
    answered_at: float = 0.0
    has_gaps: bool = False

    def add_clock_sample(self, reading: NodeReading, remote_time: float) -> None:
        middle = (reading.asked_at + reading.answered_at) / 2
        sample = ClockSample(
            reading.answered_at - reading.asked_at, remote_time, middle - remote_time
        )
        period = int(middle // CLOCK_WINDOW_S)
        self.clock_samples[period] = min(sample, self.clock_samples.get(period, sample))

    def fit_clock(self, origin: float) -> Callable[[float], float]:
        """Return the function that converts this source's times to seconds since `origin`.

        `origin` is on the clock of the node that asks.
        """
        samples = self.clock_samples.values()
        best = min(samples)
        fast = [sample for sample in samples if sample.round_trip_s <= 2 * best.round_trip_s]
        times = [sample.remote_time - best.remote_time for sample in fast]
        # Samples that are close together differ mostly by noise, which a line through them would
        # multiply over the rest of the recording.
        if max(times) - min(times) < CLOCK_WINDOW_S * max(len(samples) / 2, 1):
            return lambda time: time + best.offset_s - origin
        drift, offset_s = linear_regression(times, [sample.offset_s for sample in fast])
        return lambda time: time + offset_s + drift * (time - best.remote_time) - origin


class Recording:
    """The steps that all members have run since the `first` reading."""

    def __init__(self, first: ClusterReading) -> None:
        self.positions: dict[str, LogPosition] = {}
        """Where to go on reading each node's log, by peer id."""
        self.waits: list[QueueWait] = []
        self.stop_reason = ""
        """Why the recording has ended before the load. No later reading may be added."""
        self._boot = first.boot
        self._began_at = min((node.asked_at for node in first.nodes), default=0.0)
        self._sources: dict[tuple[str, str], _Source] = {}
        """By peer id and boot."""
        self._silent: dict[str, str] = {}
        """The names of the nodes that were asked, and have never answered."""
        self._last_asked_at = self._began_at
        self.add(first)

    def add(self, reading: ClusterReading) -> None:
        """Add the nodes' steps since `positions`."""
        if reading.boot != self._boot:
            self.stop_reason = "the pxd that collected it has restarted"
            return
        self._last_asked_at = min((node.asked_at for node in reading.nodes), default=0.0)
        for node in reading.nodes:
            self._add_node(node)
        sizes = (len(source.spans) + len(source.returns) for source in self._sources.values())
        if sum(sizes) + len(self.waits) >= MAX_ENTRIES:
            self.stop_reason = f"it holds at most {MAX_ENTRIES:,} steps"

    def _add_node(self, reading: NodeReading) -> None:
        name = sanitize(reading.name)
        chunk = reading.chunk
        if chunk is None:
            if reading.node not in self.positions:
                self._silent[reading.node] = name
            return
        source = self._sources.setdefault((reading.node, chunk.end.boot), _Source(name))
        source.spans += chunk.spans
        source.returns += chunk.returns
        self.waits += chunk.waits
        source.answered_at = reading.answered_at
        source.has_gaps |= chunk.num_lost > 0 or bool(self._silent.pop(reading.node, ""))
        source.add_clock_sample(reading, chunk.now)
        self.positions[reading.node] = chunk.end

    def list_steps(self) -> list[Steps]:
        """Return all steps, with times in seconds since the recording began."""
        return [self._convert(source) for source in self._sources.values()]

    def _convert(self, source: _Source) -> Steps:
        convert = source.fit_clock(self._began_at)
        spans = [
            replace(
                span,
                arrived_at=convert(span.arrived_at),
                started_at=convert(span.started_at),
                ended_at=convert(span.ended_at),
            )
            for span in source.spans
        ]
        returns = [
            replace(step_return, arrived_at=convert(step_return.arrived_at))
            for step_return in source.returns
        ]
        return Steps(source.name, spans, returns, self._find_silence(source))

    def _find_silence(self, source: _Source) -> float:
        is_silent = source.answered_at < self._last_asked_at
        return source.answered_at - self._began_at if is_silent else math.inf

    def list_notes(self) -> list[str]:
        """Say what the recording lacks, in sentences."""
        notes = [
            f"{name} never answered, so its steps are missing." for name in self._silent.values()
        ]
        for source in self._sources.values():
            if (seconds := self._find_silence(source)) < math.inf:
                notes.append(
                    f"{source.name} stopped answering after {seconds:.0f} s, so its last steps "
                    "are missing."
                )
            if source.has_gaps:
                notes.append(f"Some steps of {source.name} could not be read in time.")
        if self.stop_reason:
            seconds = self._last_asked_at - self._began_at
            notes.append(f"The trace ends after {seconds:.0f} s, because {self.stop_reason}.")
        return notes
