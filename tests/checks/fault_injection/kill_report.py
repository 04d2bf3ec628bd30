"""The report of scripts/check kills for one kind of kill, as text and as JSON. Pure."""

from collections import Counter
from collections.abc import Sequence
from datetime import datetime

import msgspec

from tests.checks.fault_injection.pauses import Death, LogEvents, Pause, pause
from tests.checks.fault_injection.report import Percentiles, percentiles
from tests.checks.fault_injection.tally import LONGEST, RequestTrace
from tests.checks.fault_injection.victims import DESCRIPTIONS, Kind

SLACK_S = 30.0
"""A request with this much time left after the recovery must complete."""

LATE_S = 5.0
TIMELY = ("not_ready", "deadline_exceeded")


class KillReport(msgspec.Struct, frozen=True, kw_only=True):
    """`requests` counts those that were in flight during a kill; `cut` ones lost their ingress.

    `pauses` are those of the `resumed` requests, in seconds after the failure was detectable, and
    consist of `noticed`, `placed`, `computed` and `text`. `others` are the pauses of the rest.
    `calm` has the longest pause of each request that met no kill, and shows the machine's load.
    `detectable` is the time from a kill until it could be detected. `longest` describes the longest
    pauses, and `bad` the outcomes that must not occur.
    """

    kind: Kind
    kills: int
    requests: int
    outcomes: dict[str, int]
    resumed: int
    detectable: Percentiles
    pauses: Percentiles
    noticed: Percentiles
    placed: Percentiles
    computed: Percentiles
    text: Percentiles
    others: Percentiles
    calm: Percentiles
    longest: list[str]
    bad: list[str]

    @property
    def passed(self) -> bool:
        return not self.bad


def kill_report(
    kind: Kind,
    deaths: Sequence[Death],
    traces: Sequence[RequestTrace],
    events: LogEvents,
    offset: float,
) -> KillReport:
    """`offset` converts the traces' times to seconds since the epoch."""
    met: list[tuple[RequestTrace, Death, Pause]] = []
    calm, bad = [], []
    for trace in traces:
        found = [(d, p) for d in deaths if (p := pause(trace, d, events, offset)) is not None]
        if found:
            met.append((trace, *max(found, key=lambda each: each[1].seconds)))
            # After each death the request had to wait anew.
            last = max((death for death, _ in found), key=lambda death: death.over)
            if words := _bad(kind, trace, last, offset):
                bad.append(words)
        else:
            calm.append(max((end - begin for begin, end in trace.gaps), default=0.0))
    # A request whose ingress died waits for that node.
    own = [each for each in met if each[0].node != each[1].node]
    resumed = [found for _, _, found in own if found.resumed]
    return KillReport(
        kind=kind,
        kills=len(deaths),
        requests=len(met),
        outcomes=dict(Counter(trace.outcome for trace, _, _ in met)),
        resumed=len(resumed),
        detectable=percentiles([death.detectable - death.at for death in deaths]),
        pauses=percentiles([found.seconds for found in resumed]),
        noticed=percentiles([found.noticed for found in resumed]),
        placed=percentiles([found.placed for found in resumed]),
        computed=percentiles([found.computed for found in resumed]),
        text=percentiles([found.text for found in resumed]),
        others=percentiles([found.seconds for _, _, found in own if not found.resumed]),
        calm=percentiles(calm),
        longest=[_describe(*each, offset) for each in _longest(own)],
        bad=bad,
    )


def _longest(
    met: list[tuple[RequestTrace, Death, Pause]],
) -> list[tuple[RequestTrace, Death, Pause]]:
    return sorted(met, key=lambda each: each[2].seconds, reverse=True)[:LONGEST]


def _describe(trace: RequestTrace, death: Death, found: Pause, offset: float) -> str:
    parts = (
        f"{found.noticed:.2f} s until noticed, {found.placed:.2f} s until placed, "
        f"{found.computed:.2f} s to compute it again, {found.text:.2f} s until text"
    )
    return (
        f"{found.seconds:.2f} s ({parts if found.resumed else 'not resumed'}), {trace.id} at "
        f"{trace.node}, {death.node} died at {datetime.fromtimestamp(death.at):%H:%M:%S}, "
        f"sent {trace.sent + offset - death.at:.1f} s after"
    )


def _bad(kind: Kind, trace: RequestTrace, death: Death, offset: float) -> str:
    """What is wrong about how a request ended; empty if nothing is."""
    sent, ended = trace.sent + offset, trace.ended + offset
    deadline = sent + trace.timeout
    where = f"{ended - death.at:.1f} s after the death, {trace.node}, {trace.timeout:g} s: "
    if trace.outcome in ("wrong", "lost"):
        return f"{where}{trace.outcome}: {trace.why}"
    if ended > deadline + LATE_S:
        return f"{where}{trace.outcome}, {ended - deadline:.1f} s too late"
    if trace.outcome != "error":
        return ""
    if kind != "restart" or deadline > death.over + SLACK_S:
        return f"{where}{trace.why} after {ended - sent:.1f} s"
    return "" if trace.why.endswith(TIMELY) else f"{where}{trace.why}"


def lines(reports: Sequence[KillReport]) -> list[str]:
    head = f"{'':<31}" + "".join(f"{word:>9}" for word in _COLUMNS)
    found = [head]
    for each in reports:
        counts = [each.kills, each.requests, each.resumed]
        counts += [each.outcomes.get(outcome, 0) for outcome in ("cut", "error", "lost", "wrong")]
        pauses = each.pauses
        cells = [f"{count:>9}" for count in counts]
        cells += [f"{s:>8.2f}s" for s in (pauses.p50, pauses.p99, pauses.longest)]
        cells += [f"{s.longest:>8.2f}s" for s in (each.others, each.calm)]
        found.append(f"{DESCRIPTIONS[each.kind]:<31}" + "".join(cells))
    found += ["", "of the resumed, p50 and longest:"]
    for each in reports:
        parts = (each.noticed, each.placed, each.computed, each.text, each.detectable)
        cells = [f"{part.p50:>9.2f}{part.longest:>8.2f}s" for part in parts]
        found.append(f"{DESCRIPTIONS[each.kind]:<31}" + "".join(cells))
    found.insert(len(found) - len(reports), f"{'':<31}" + "".join(f"{w:>18}" for w in _PARTS))
    for each in reports:
        found += [f"{DESCRIPTIONS[each.kind]}: {words}" for words in (*each.longest, *each.bad)]
    return found


_COLUMNS = ("kills", "requests", "resumed", "cut", "error", "lost", "wrong",
            "p50", "p99", "longest", "others", "calm")  # fmt: skip
_PARTS = ("until noticed", "until placed", "computed again", "until text", "not detectable")
