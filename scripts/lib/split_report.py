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
"""The seconds, or a guest's tokens, of each of a session's requests, by the keys of `ROWS`."""


def number(value: float) -> str:
    """Three significant digits, never in exponents."""
    if value == 0 or abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


class Row(NamedTuple):
    title: str
    unit: str = "s"

    @property
    def is_time(self) -> bool:
        return self.unit != "tokens"

    def format(self, *values: float) -> str:
        scale = 1000 if self.unit == "ms" else 1
        texts = (number(scale * value) if self.is_time else f"{value:.0f}" for value in values)
        return f"{', '.join(texts)} {self.unit}"


ROWS = {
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
CHART_TITLES = {
    "passage": ROWS["passage"].title,
    "question": ROWS["question"].title,
    "prose": ROWS["prose"].title,
    "pause_600": "A guest's longest pause during such a paste",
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
    """Return each run's mean in a row, by server."""
    runs = [run for run in series if key in run.times["pxd"]]
    return {name: [fmean(run.times[name][key]) for run in runs] for name in series[0].times}


def _list_rows(runs: Sequence[Run]) -> dict[str, Row]:
    """Return the rows that were measured. A slow model may leave out the long prompt."""
    return {key: row for key, row in ROWS.items() if any(key in run.times["pxd"] for run in runs)}


def _compare(series: Sequence[Run], key: str) -> tuple[float, float]:
    """Return the median seconds of pxd, and of the RPC setup that is fastest in that row."""
    medians = {name: median(means) for name, means in _list_means(series, key).items()}
    ours = medians.pop("pxd")
    return ours, min(medians.values())


def count_losses(runs: Sequence[Run]) -> tuple[int, int]:
    """Return in how many of the tables' timed rows pxd is slower, and how many there are."""
    medians = [
        _compare(series, key)
        for series in _group_by_series(runs)
        for key, row in _list_rows(series).items()
        if row.is_time
    ]
    return sum(1 for ours, theirs in medians if ours > theirs), len(medians)


def format_tables(runs: Sequence[Run]) -> str:
    """Return a table in Markdown for each series, with every run."""
    return "\n\n".join("\n".join(_format_table(series)) for series in _group_by_series(runs))


def _format_table(series: Sequence[Run]) -> Iterator[str]:
    first = series[0]
    busy_percent = max(run.busy_percent for run in series)
    yield f"**{first.model}**, `--link {first.link} --text {first.text}`, at `{first.commit}`."
    if pools := sorted({run.kv_tokens for run in series if run.kv_tokens}):
        yield f"Each server has a KV pool of {' or '.join(map(number, pools))} tokens."
    yield f"{first.host}; at most {busy_percent:.0f} % busy before a start.\n"
    yield f"| each start | {' | '.join(first.times)} | pxd's speed |"
    yield "| --- " * (len(first.times) + 2) + "|"
    for key, row in _list_rows(series).items():
        cells = (row.format(*means) for means in _list_means(series, key).values())
        speed = _format_speed(*_compare(series, key)) if row.is_time else "–"
        yield f"| {row.title} | {' | '.join(cells)} | {speed} |"


def _format_speed(ours: float, theirs: float) -> str:
    bold = "**" if ours > theirs else ""
    return f"{bold}{number(theirs / ours)}{bold}"


def draw_chart(runs: Sequence[Run]) -> str:
    """Return an SVG image. Its scale is logarithmic, so half the speed has as long a bar as twice
    the speed."""
    colored = list(zip(_group_by_series(runs), cycle(COLORS)))
    bars = {
        key: [(series, color) for series, color in colored if key in _list_rows(series)]
        for key in CHART_TITLES
        if key in _list_rows(runs)
    }
    medians = (_compare(series, key) for key in bars for series, _ in bars[key])
    scale = MAX_BAR / max(1, *(abs(math.log2(theirs / ours)) for ours, theirs in medians))
    parts = []
    y = LINE + 6

    def write(x: float, text: str, anchor: str = "start", color: str = "#1f2328") -> None:
        place = f'x="{x:.0f}" y="{y}" text-anchor="{anchor}"'
        parts.append(f'<text {place} fill="{color}">{escape(text)}</text>')

    def fill(x: float, top: int, width: float, height: int, color: str) -> None:
        size = f'width="{width:.1f}" height="{height}"'
        parts.append(f'<rect x="{x:.1f}" y="{top}" {size} fill="{color}"/>')

    for series, color in colored:
        legend = f"■ {series[0].model} over {series[0].link}, medians of {len(series)} starts"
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
            ours, theirs = _compare(series, key)
            bar = scale * math.log2(theirs / ours)
            fill(TIE_X + min(0, bar), y - 11, abs(bar), 13, color)
            label_x = TIE_X + bar + math.copysign(5, bar)
            write(label_x, number(theirs / ours), "end" if bar < 0 else "start")
            times = f"pxd {row.format(ours)}, RPC {row.format(theirs)}"
            write(TIE_X - math.copysign(8, bar), times, "start" if bar < 0 else "end", "#59636e")
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" viewBox="0 0 {WIDTH} {y + LINE}" '
        'font-family="sans-serif" font-size="13"><rect width="100%" height="100%" fill="white"/>'
    )
    return "\n".join([head, *parts, "</svg>\n"])
