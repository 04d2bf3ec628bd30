"""The report of scripts/check chaos, as text and as JSON. Pure."""

import msgspec

from tests.checks.fault_injection.bit_flips import Flip
from tests.checks.fault_injection.faults import InjectedFault
from tests.checks.fault_injection.schedule import Kind
from tests.checks.fault_injection.tally import RESUMED_S, Ending, Pause, quantile


class Percentiles(msgspec.Struct, frozen=True, kw_only=True):
    """Of waits, in seconds."""

    count: int
    p50: float
    p99: float
    longest: float


def percentiles(values: list[float]) -> Percentiles:
    return Percentiles(
        count=len(values),
        p50=round(quantile(values, 0.5), 4),
        p99=round(quantile(values, 0.99), 4),
        longest=round(max(values, default=0.0), 3),
    )


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """`problem` says why the cluster did not settle at the end, `crashed` which daemons ended
    by themselves, `failures` which faults could not be carried out or undone, `failed` which
    requests ended with a proper error. `recoveries` are how many times a request was resumed after
    a failure, according to the logs. `missing`: kinds of faults that are unavailable here, and why.
    `elsewhere`: sent to another node than the client's own.
    """

    seed: int
    minutes: float
    nodes: int
    clients: int
    missing: dict[Kind, str]
    faults: list[InjectedFault]
    sent: int
    finished: int
    resumed: int
    recoveries: int
    elsewhere: int
    errors: dict[str, int]
    cuts: dict[str, int]
    failed: list[Ending]
    wrong: list[Ending]
    lost: list[Ending]
    pauses: Percentiles
    firsts: Percentiles
    longest: list[Pause]
    longest_frozen: float
    leaks: list[str]
    problem: str
    crashed: list[str]
    failures: list[str]
    flips: list[Flip] = []

    @property
    def passed(self) -> bool:
        trouble = (self.wrong, self.lost, self.leaks, self.problem, self.crashed, self.failures)
        return not any(trouble) and not any(flip.failure for flip in self.flips)


def lines(report: Report) -> list[str]:
    pauses, firsts = report.pauses, report.firsts
    found = [
        f"seed {report.seed}: {report.nodes} nodes, {report.clients} clients, "
        f"{report.minutes:g} minutes, {len(report.faults)} faults",
        f"  sent       {report.sent}, of which {report.elsewhere} to another node than usual",
        f"  finished   {report.finished}",
        f"  resumed    {report.resumed} paused for more than {RESUMED_S:g} s and went on; "
        f"the daemons' logs show {report.recoveries} recoveries",
        _counted("error", report.errors),
        _counted("cut", report.cuts),
        f"  wrong      {len(report.wrong)}",
        f"  lost       {len(report.lost)}",
        f"  pauses     p50 {1e3 * pauses.p50:.0f} ms, p99 {1e3 * pauses.p99:.0f} ms, "
        f"longest {pauses.longest:.1f} s; {report.longest_frozen:.1f} s at a frozen node",
        *(
            f"             {pause.seconds:.1f} s until {pause.at:.1f} s, client {pause.client} "
            f"at {pause.node}"
            for pause in report.longest
            if pause.seconds > RESUMED_S
        ),
        f"  first text p50 {1e3 * firsts.p50:.0f} ms, p99 {1e3 * firsts.p99:.0f} ms, "
        f"longest {firsts.longest:.1f} s",
        f"  leaks      {len(report.leaks)}",
    ]
    found += [f"  skipped    {kind}: {why}" for kind, why in report.missing.items()]
    found += [_notable(ending) for ending in (*report.failed, *report.wrong, *report.lost)]
    found += [f"  leak: {leak}" for leak in report.leaks]
    found += [f"  crashed: {daemon}" for daemon in report.crashed]
    found += [f"  fault: {failure}" for failure in report.failures]
    found += [f"  not settled at the end: {report.problem}"] if report.problem else []
    return found + [str(flip) for flip in report.flips]


def _counted(name: str, kinds: dict[str, int]) -> str:
    shown = "; ".join(f"{count} {kind}" for kind, count in sorted(kinds.items()))
    return f"  {name:<10} {sum(kinds.values())}" + (f": {shown}" if shown else "")


def _notable(ending: Ending) -> str:
    return (
        f"  {ending.outcome} at {ending.at:.1f} s: client {ending.client} at {ending.node}, "
        f"{ending.question}: {ending.why}"
    )
