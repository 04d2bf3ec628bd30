"""Saves the runs of `scripts/bench llama --split`, and makes tables and a chart of them."""

import math
from collections.abc import Iterator, Sequence
from html import escape
from itertools import cycle
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

import msgspec

Times = dict[str, list[float]]
"""The figures of one server, by the keys of `ROWS`. A row may have one for each of its requests."""
COPIES = "two whole copies"
"""The server that shows what two cores can do without a split. It is no rival of pxd."""
CROWD_USERS = (4, 16)


def number(value: float) -> str:
    """Three significant digits, never in exponents."""
    if value == 0 or abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


def format_spread(values: Sequence[float], unit: str) -> str:
    """Return the median, and for several values their range."""
    middle, low, high = (
        f"{value:.0f}" if unit == "tokens" else number(value)
        for value in (median(values), min(values), max(values))
    )
    return f"{middle} {unit}" + (f" ({low}–{high})" if len(values) > 1 else "")


def describe_host(host: str, busy_percent: float) -> str:
    """Return the sentence above a table. The load is an upper bound, so it is rounded up."""
    return f"{host}; at most {math.ceil(busy_percent)} % busy before a start."


class Row(NamedTuple):
    title: str
    unit: str = "s"

    @property
    def has_winner(self) -> bool:
        """A guest's tokens have none, as each of them keeps the owner waiting."""
        return self.unit != "tokens"

    def format(self, *values: float) -> str:
        scale = 1000 if self.unit == "ms" else 1
        return format_spread([scale * value for value in values], self.unit)

    def speed(self, ours: float, theirs: float) -> float:
        """Return how many times as fast `ours` is."""
        return ours / theirs if self.unit == "tokens/s" else theirs / ours


SESSION_ROWS = {
    "long_prompt": Row("First token after pasting 4,000 tokens"),
    "passage": Row("First token after pasting 600 tokens"),
    "question": Row("First token after a short question"),
    "new_chat": Row("First token of a new chat, same system prompt"),
    "resume": Row("First token of the turn after a restart"),
    "edit": Row("Each token of an edit", "ms"),
    "prose": Row("Each token of new prose", "ms"),
    "owner": Row("The owner's turn of 200 tokens beside a guest"),
    "pause": Row("The guest's longest pause beside those 200"),
    "guest": Row("The guest's output beside those 200", "tokens"),
    "owner_600": Row("The owner's turn of 600 tokens beside a guest"),
    "pause_600": Row("The guest's longest pause beside those 600"),
    "guest_600": Row("The guest's output beside those 600", "tokens"),
    "restart": Row("Loading after a restart"),
    "load": Row("The first load"),
}
CROWD_ROWS = {
    f"{key}_{users}": Row(f"{users} users: {title}", unit)
    for users in CROWD_USERS
    for key, title, unit in (
        ("throughput", "throughput", "tokens/s"),
        ("ttft", "time to first token, median", "s"),
        ("ttft95", "time to first token, 95th percentile", "s"),
        ("tpot", "time per output token, median", "ms"),
    )
}
ROWS = SESSION_ROWS | CROWD_ROWS
CHART_TITLES = {
    "passage": ROWS["passage"].title,
    "question": ROWS["question"].title,
    "prose": ROWS["prose"].title,
    "pause_600": "A guest's longest pause during a paste of 600 tokens",
    "throughput_16": "Throughput with 16 users",
    "ttft_16": "Median first token with 16 users",
    "load": ROWS["load"].title,
}
"""The rows that the README's chart shows."""

COLORS = ("#0969da", "#bc4c00", "#1a7f37", "#8250df")
# The chart's layout, in pixels.
WIDTH = 860
LINE = 18
TIE_X = 595
MAX_BAR = 210


class Run(msgspec.Struct):
    """One fresh start of all servers."""

    model: str
    link: str
    text: str
    commit: str
    host: str
    """With the version of its llama-server."""
    busy_percent: float
    """The CPU use of other programs just before it."""
    times: dict[str, Times] = {}
    """By server."""
    kv_tokens: int = 0
    """The size of each server's KV pool."""

    @property
    def series(self) -> tuple[str, ...]:
        """Only runs that agree in this have a median."""
        return self.model, self.link, self.text, self.commit, self.host


def save_run(path: Path, run: Run) -> None:
    with path.open("ab") as file:
        file.write(msgspec.json.encode(run) + b"\n")


def read_runs(path: Path) -> list[Run]:
    return msgspec.json.Decoder(Run).decode_lines(path.read_bytes())


def _group_by_series(runs: Sequence[Run]) -> list[list[Run]]:
    keys = dict.fromkeys(run.series for run in runs)
    return [[run for run in runs if run.series == key] for key in keys]


def _list_means(series: Sequence[Run], key: str) -> dict[str, list[float]]:
    """Return each run's mean in a row, for each server that has the row."""
    means: dict[str, list[float]] = {}
    for run in series:
        for name, times in run.times.items():
            if key in times:
                means.setdefault(name, []).append(fmean(times[key]))
    return means


def _list_rows(runs: Sequence[Run], rows: dict[str, Row] = ROWS) -> dict[str, Row]:
    """Return the rows that were measured. A slow model may leave out the long prompt."""
    return {key: row for key, row in rows.items() if any(key in run.times["pxd"] for run in runs)}


class _Comparison(NamedTuple):
    """The medians of pxd, and of the RPC setup that is fastest in a row."""

    ours: float
    theirs: float
    speed: float
    """Below 1, pxd loses."""


def _compare(series: Sequence[Run], key: str) -> _Comparison:
    medians = {name: median(means) for name, means in _list_means(series, key).items()}
    ours = medians.pop("pxd")
    medians.pop(COPIES, None)
    rivals = (_Comparison(ours, value, ROWS[key].speed(ours, value)) for value in medians.values())
    return min(rivals, key=lambda rival: rival.speed)


def count_losses(runs: Sequence[Run]) -> tuple[int, int]:
    """Return how many of the tables' comparisons pxd loses, and how many there are."""
    speeds = [
        _compare(series, key).speed
        for series in _group_by_series(runs)
        for key, row in _list_rows(series).items()
        if row.has_winner
    ]
    return sum(1 for speed in speeds if speed < 1), len(speeds)


def format_tables(runs: Sequence[Run]) -> str:
    """Return tables in Markdown for each series, with medians and their spread."""
    return "\n\n".join("\n".join(_format_series(series)) for series in _group_by_series(runs))


def _format_series(series: Sequence[Run]) -> Iterator[str]:
    first = series[0]
    busy_percent = max(run.busy_percent for run in series)
    yield f"**{first.model}**, `--link {first.link} --text {first.text}`, at `{first.commit}`."
    if pools := sorted({run.kv_tokens for run in series if run.kv_tokens}):
        sizes = " or ".join(map(number, pools))
        yield f"In the session, each server has a KV pool of {sizes} tokens."
    yield describe_host(first.host, busy_percent)
    for rows in (SESSION_ROWS, CROWD_ROWS):
        if measured := _list_rows(series, rows):
            yield ""
            yield from _format_table(series, measured)


def _format_table(series: Sequence[Run], rows: dict[str, Row]) -> Iterator[str]:
    servers = _list_means(series, next(iter(rows)))
    yield f"| {_describe_starts(series)} | {' | '.join(servers)} | pxd's speed |"
    yield "| --- " * (len(servers) + 2) + "|"
    for key, row in rows.items():
        cells = (row.format(*means) for means in _list_means(series, key).values())
        speed = _format_speed(_compare(series, key).speed) if row.has_winner else "–"
        yield f"| {row.title} | {' | '.join(cells)} | {speed} |"


def _describe_starts(series: Sequence[Run]) -> str:
    return f"medians of {len(series)} starts" if len(series) > 1 else "one start"


def _format_speed(speed: float) -> str:
    return f"**{number(speed)}**" if speed < 1 else number(speed)


def draw_chart(runs: Sequence[Run]) -> str:
    """Return an SVG image. Its scale is logarithmic, so half the speed has as long a bar as twice
    the speed."""
    colored = list(zip(_group_by_series(runs), cycle(COLORS)))
    bars = {
        key: [(series, color) for series, color in colored if key in _list_rows(series)]
        for key in CHART_TITLES
        if key in _list_rows(runs)
    }
    speeds = (_compare(series, key).speed for key in bars for series, _ in bars[key])
    scale = MAX_BAR / max(1, *(abs(math.log2(speed)) for speed in speeds))
    parts = []
    y = LINE + 6

    def write(x: float, text: str, anchor: str = "start", color: str = "#1f2328") -> None:
        place = f'x="{x:.0f}" y="{y}" text-anchor="{anchor}"'
        parts.append(f'<text {place} fill="{color}">{escape(text)}</text>')

    def fill(x: float, top: int, width: float, height: int, color: str) -> None:
        size = f'width="{width:.1f}" height="{height}"'
        parts.append(f'<rect x="{x:.1f}" y="{top}" {size} fill="{color}"/>')

    for series, color in colored:
        first = series[0]
        legend = f"■ {first.model} over {first.link} at {first.commit}, {_describe_starts(series)}"
        write(12, legend, color=color)
        y += LINE
    y += LINE // 2
    write(12, "pxd's speed over RPC's (log scale)")
    write(TIE_X - 10, "← RPC is faster", "end")
    write(TIE_X + 10, "pxd is faster →")
    for key, row_bars in bars.items():
        row = ROWS[key]
        y += LINE // 2
        fill(12, y, WIDTH - 24, 1, "#d1d9e0")
        fill(TIE_X - 0.5, y, 1, LINE * len(row_bars) + LINE // 2, "#59636e")
        for index, (series, color) in enumerate(row_bars):
            y += LINE
            if index == 0:
                write(12, CHART_TITLES[key])
            ours, theirs, speed = _compare(series, key)
            bar = scale * math.log2(speed)
            fill(TIE_X + min(0, bar), y - 11, abs(bar), 13, color)
            label_x = TIE_X + bar + math.copysign(5, bar)
            write(label_x, number(speed), "end" if bar < 0 else "start")
            times = f"pxd {row.format(ours)}, RPC {row.format(theirs)}"
            write(TIE_X - math.copysign(8, bar), times, "start" if bar < 0 else "end", "#59636e")
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" viewBox="0 0 {WIDTH} {y + LINE}" '
        'font-family="sans-serif" font-size="13"><rect width="100%" height="100%" fill="white"/>'
    )
    return "\n".join([head, *parts, "</svg>\n"])
