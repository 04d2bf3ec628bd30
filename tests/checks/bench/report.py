"""Formats measurements as rows with medians and ranges, and checks them against targets. Pure."""

import os
import platform
import statistics
from collections.abc import Iterable, Sequence
from typing import Literal

import msgspec

from pxd.machine.hardware import device_name
from pxd.views.formats import shorten_device_name

Verdict = Literal["ok", "below", "not measured"]


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """One line of the table.

    `ours` and `theirs` have one sample per round in `unit`, taken in turns; without a baseline
    `theirs` is empty. `ratios` say how many times better ours was, round by round: above 1 is
    better.
    """

    section: str
    key: str
    what: str
    unit: str
    ours: tuple[float, ...]
    theirs: tuple[float, ...] = ()
    ratios: tuple[float, ...] = ()


class Skipped(msgspec.Struct, frozen=True, kw_only=True):
    """What could not be measured here, and why."""

    section: str
    what: str
    why: str


def compare(
    section: str,
    key: str,
    what: str,
    unit: str,
    ours: Sequence[float],
    theirs: Sequence[float],
    *,
    more_is_better: bool,
) -> Row:
    """A row of two series, whose samples at the same index were taken one after the other."""
    pairs = list(zip(ours, theirs, strict=True))
    ratios = tuple(a / b if more_is_better else b / a for a, b in pairs)
    return Row(
        section=section,
        key=key,
        what=what,
        unit=unit,
        ours=tuple(ours),
        theirs=tuple(theirs),
        ratios=ratios,
    )


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """What a row must reach: a ratio of at least `min_ratio`, or a value of at most `max_value`."""

    what: str
    key: str
    min_ratio: float | None = None
    max_value: float | None = None
    unit: str = "x"

    def measured(self, rows: Iterable[Row]) -> float | None:
        """The median of the row's ratios, or of its samples if the target is a `max_value`."""
        for row in rows:
            if row.key == self.key:
                return statistics.median(row.ratios if self.min_ratio is not None else row.ours)
        return None

    def verdict(self, rows: Iterable[Row]) -> Verdict:
        found = self.measured(rows)
        if found is None:
            return "not measured"
        good = (
            found >= self.min_ratio
            if self.min_ratio is not None
            else found <= (self.max_value or 0.0)
        )
        return "ok" if good else "below"


TARGETS = (
    Target(
        what="1 node vs mlx_lm.server, 1 stream, time per token (100m)",
        key="one.100m.1.token",
        min_ratio=1.0,
    ),
    Target(
        what="1 node vs mlx_lm.server, 8 streams, tokens/s (100m)",
        key="one.100m.8.rate",
        min_ratio=1.2,
    ),
    Target(
        what="2 nodes vs mlx.launch ring pipeline, 1 stream (0.6b)",
        key="split.0.6b.launch.token",
        min_ratio=1.5,
    ),
    Target(
        what="2 nodes, 8 streams vs 1 stream, tokens/s (100m)",
        key="split.100m.2.streams",
        min_ratio=2.0,
    ),
    Target(
        what="overhead of a 2-stage split beyond the forward passes (tiny)",
        key="split.tiny.overhead",
        max_value=2.0,
        unit=" ms",
    ),
)


class Report(msgspec.Struct, kw_only=True):
    """Everything of one run, as it is written to the JSON file. Times in seconds."""

    machine: str
    versions: dict[str, str]
    seconds: dict[str, float]
    rows: list[Row]
    skipped: list[Skipped]


def number(value: float) -> str:
    """Three significant digits, never in exponents."""
    if value == 0 or abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


def lines(rows: Sequence[Row]) -> list[str]:
    """The table: medians, the median of the ratios, and their smallest and greatest."""
    widest = max((len(row.what) for row in rows), default=0)
    found = []
    for row in rows:
        values = row.ratios or row.ours
        spread = f"{number(min(values))} to {number(max(values))}" if len(values) > 1 else ""
        if row.ratios:
            theirs = number(statistics.median(row.theirs))
            versus = f"{number(statistics.median(row.ours))} vs {theirs}"
            ratio = f"{statistics.median(row.ratios):.2f}x"
        else:
            versus, ratio = number(statistics.median(row.ours)), ""
        what = row.what.ljust(widest)
        found.append(f"  {what}  {versus:>17} {row.unit:<8}  {ratio:>7}  {spread}".rstrip())
    return found


def target_lines(rows: Sequence[Row]) -> list[str]:
    widest = max(len(target.what) for target in TARGETS)
    found = []
    for target in TARGETS:
        bound = (
            f"≥ {target.min_ratio:g}" if target.min_ratio is not None else f"≤ {target.max_value:g}"
        )
        value = target.measured(rows)
        shown = "-" if value is None else f"{value:.2f}{target.unit}"
        verdict = target.verdict(rows)
        line = f"  {target.what:<{widest}}  {bound + target.unit:>7}  {shown:>9}  {verdict}"
        found.append(line)
    return found


def machine() -> str:
    return f"{shorten_device_name(device_name())}, {os.cpu_count()} cores, {platform.system()}"
