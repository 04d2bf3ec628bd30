"""Formats measurements as rows with medians and ranges. Pure."""

import os
import platform
import statistics
from collections.abc import Sequence

import msgspec

from pxd.machine.hardware import device_name
from pxd.views.formats import shorten_device_name
from scripts.lib.split_report import number


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """One line of the table.

    `ours` and `theirs` have one sample per round in `unit`, taken in turns. `ratios` say how many
    times better ours was, round by round: above 1 is better.
    """

    what: str
    unit: str
    ours: tuple[float, ...]
    theirs: tuple[float, ...]
    ratios: tuple[float, ...]


def compare(
    what: str, unit: str, ours: Sequence[float], theirs: Sequence[float], *, more_is_better: bool
) -> Row:
    """A row of two series, whose samples at the same index were taken one after the other."""
    pairs = list(zip(ours, theirs, strict=True))
    ratios = tuple(a / b if more_is_better else b / a for a, b in pairs)
    return Row(what=what, unit=unit, ours=tuple(ours), theirs=tuple(theirs), ratios=ratios)


def lines(rows: Sequence[Row]) -> list[str]:
    """The table: medians, the median of the ratios, and their smallest and greatest."""
    widest = max((len(row.what) for row in rows), default=0)
    found = []
    for row in rows:
        values = row.ratios
        spread = f"{number(min(values))} to {number(max(values))}" if len(values) > 1 else ""
        theirs = number(statistics.median(row.theirs))
        versus = f"{number(statistics.median(row.ours))} vs {theirs}"
        ratio = f"{statistics.median(row.ratios):.2f}x"
        what = row.what.ljust(widest)
        found.append(f"  {what}  {versus:>17} {row.unit:<8}  {ratio:>7}  {spread}".rstrip())
    return found


def machine() -> str:
    return f"{shorten_device_name(device_name())}, {os.cpu_count()} cores, {platform.system()}"
