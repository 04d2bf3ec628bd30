"""Splits the pause that a kill caused in one request into its parts. Pure.

A request waits until the death is detectable, until its ingress takes notice, until another
pipeline has it, until that one has recomputed the prompt and the output so far, and until the next
text comes. All but the last are in the daemons' logs, which name requests as clients know them.
"""

import re
from collections import defaultdict
from collections.abc import Iterable
from datetime import datetime
from typing import Any

import msgspec

from tests.checks.fault_injection.tally import RequestTrace

_LINE = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}) \S+ +(\S+): (.*)")
_NOTICED = re.compile(r"request (\S+) resumed after a failure")
_PLACED = re.compile(r"request (\S+) is on pipeline")
_COMPUTED = re.compile(r"request (\S+) has its next token")
_SUSPECTED = re.compile(r"(\S+) is not responding")


def _times() -> Any:
    return msgspec.field(default_factory=lambda: defaultdict(list))


class LogEvents(msgspec.Struct):
    """The times of logged events in seconds since the epoch, by request or by suspected node."""

    noticed: defaultdict[str, list[float]] = _times()
    placed: defaultdict[str, list[float]] = _times()
    computed: defaultdict[str, list[float]] = _times()
    suspected: defaultdict[str, list[float]] = _times()

    @classmethod
    def of(cls, logs: Iterable[str]) -> "LogEvents":
        """`logs` are whole logs of daemons, in their local time."""
        events = cls()
        for log in logs:
            for line in log.splitlines():
                events._take(line)
        return events

    def _take(self, line: str) -> None:
        if not (found := _LINE.match(line)):
            return
        when, _, message = found.groups()
        for pattern, times in (
            (_NOTICED, self.noticed),
            (_PLACED, self.placed),
            (_COMPUTED, self.computed),
            (_SUSPECTED, self.suspected),
        ):
            if match := pattern.match(message):
                times[match[1]].append(datetime.fromisoformat(when).timestamp())


class Death(msgspec.Struct, frozen=True, kw_only=True):
    """When a kill happened, became detectable, and was over with the node's restart, in seconds
    since the epoch."""

    node: str
    at: float
    detectable: float
    over: float


class Pause(msgspec.Struct, frozen=True, kw_only=True):
    """Seconds after the death was detectable. The parts are 0 if the request did not fail:
    it waited for something else, such as its turn."""

    seconds: float
    noticed: float = 0.0
    placed: float = 0.0
    computed: float = 0.0
    text: float = 0.0
    resumed: bool = False


def pause(trace: RequestTrace, death: Death, events: LogEvents, offset: float) -> Pause | None:
    """The longest pause that a kill caused in a request; None if they did not overlap.

    `offset` converts the trace's times to seconds since the epoch.
    """
    sent, ended = trace.sent + offset, trace.ended + offset
    if ended < death.at or sent > death.over:
        return None
    gaps = [
        (max(begin + offset, death.detectable), end + offset)
        for begin, end in trace.gaps
        if end + offset > death.detectable and begin + offset < death.over
    ]
    if not gaps:
        return Pause(seconds=0.0)
    begin, end = max(gaps, key=lambda gap: gap[1] - gap[0])
    name = trace.id.removeprefix("chatcmpl-")
    noticed = [when for when in events.noticed.get(name, ()) if death.at <= when <= end]
    placed = [when for when in events.placed.get(name, ()) if death.at <= when <= end]
    if not noticed or not placed or placed[-1] < begin:
        return Pause(seconds=end - begin)
    computed = [when for when in events.computed.get(name, ()) if placed[-1] <= when <= end]
    next_token = computed[0] if computed else end
    return Pause(
        seconds=end - begin,
        noticed=max(noticed[0] - begin, 0.0),
        placed=placed[-1] - max(noticed[0], begin),
        computed=next_token - placed[-1],
        text=end - next_token,
        resumed=True,
    )
