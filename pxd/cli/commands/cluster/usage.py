"""`pxd key usage`: show what each API key has used, by day and model."""

from collections.abc import Sequence
from itertools import groupby

from rich.table import Table

from pxd.api_types.usage import RECENT_DAYS, UsageReport
from pxd.cli.http_client import Client
from pxd.cli.options import DataDir, Json, Node, build_help, print_json, print_wrapped, warn
from pxd.cli.output import screen_width, show
from pxd.views.tables import Column, build_table
from pxd.views.usage import (
    COUNT_HEADERS,
    COUNTS_NOTE,
    UsageLine,
    describe_budget,
    list_usage_by_day,
    list_usage_by_key,
    list_usage_warnings,
)

HELP = build_help(
    "Show the requests and tokens of each API key, by day and model, for the whole cluster. The "
    "counts survive restarts, and include revoked keys and requests without a key. With --node, a "
    "key in PXD_API_KEY sees its own usage and budget.",
    ("pxd key usage", f"the last {RECENT_DAYS} days"),
    ("pxd key usage --json", "all days"),
)


def usage(node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    report = Client(node, data_dir).control(
        "api-keys/usage", UsageReport, no_timeout=True, needs_admin=False
    )
    if as_json:
        print_json(report)
    else:
        _show_usage(report)
    for warning in list_usage_warnings(report):
        warn(warning)


def _show_usage(report: UsageReport) -> None:
    recent = [row for row in report.usage if row.day >= report.recent_since]
    if recent:
        totals = list_usage_by_key(recent)
        by_key = build_table(
            Column(f"last {RECENT_DAYS} days", [line.key for line in totals], min_width=12),
            *_build_count_columns(totals),
            width=screen_width(),
        )
        show(_build_day_table(list_usage_by_day(recent)), "", by_key, "")
        print_wrapped(COUNTS_NOTE)
    else:
        print(f"No requests in the last {RECENT_DAYS} days.")
    for budget in report.budgets:
        print_wrapped(describe_budget(budget))
    if len(recent) < len(report.usage):
        print_wrapped(f"`pxd key usage --json` has all days since {report.usage[0].day}.")


def _build_day_table(lines: Sequence[UsageLine]) -> Table:
    """Give each day a heading, since a column for it would leave too little room for the names."""
    rows = []
    for day, lines_of_day in groupby(lines, key=lambda line: line.day):
        rows.append(UsageLine(day, day, "", ("",) * len(COUNT_HEADERS)))
        rows += [line._replace(key=f"  {line.key}") for line in lines_of_day]
    return build_table(
        Column("day and key", [row.key for row in rows], min_width=16),
        Column("model", [row.model for row in rows], min_width=12),
        *_build_count_columns(rows),
        width=screen_width(),
    )


def _build_count_columns(lines: Sequence[UsageLine]) -> list[Column]:
    return [
        Column(header, [line.counts[index] for line in lines], align_right=True)
        for index, header in enumerate(COUNT_HEADERS)
    ]
