"""What scripts/bench makes of its samples."""

from collections.abc import Callable
from pathlib import Path
from xml.etree import ElementTree

import pytest

from scripts.lib.split_report import (
    COPIES,
    SESSION_ROWS,
    Run,
    count_losses,
    draw_chart,
    format_tables,
    number,
    read_runs,
    save_run,
)
from tests.checks.bench import models
from tests.checks.bench.bench import alternate
from tests.checks.bench.nodes import split_options
from tests.checks.bench.report import compare, lines


def test_ratios_compare_samples_of_one_round_and_more_than_1_is_better() -> None:
    times = compare("w", "ms", [10, 20], [20, 10], more_is_better=False)
    rates = compare("w", "tokens/s", [10, 20], [20, 10], more_is_better=True)
    assert times.ratios == (2.0, 0.5)
    assert rates.ratios == (0.5, 2.0)


def test_series_of_unequal_length_are_refused() -> None:
    with pytest.raises(ValueError):
        compare("w", "ms", [1.0], [1.0, 2.0], more_is_better=True)


def test_the_table_shows_medians_and_extremes() -> None:
    compared = compare("per token", "ms", [10, 30, 20], [40, 30, 40], more_is_better=False)
    (line,) = lines([compared])
    assert line.split() == ["per", "token", "20.0", "vs", "40.0", "ms", "2.00x",
                            "1.00", "to", "4.00"]  # fmt: skip


@pytest.mark.parametrize(
    ("value", "shown"),
    [(0, "0"), (0.123, "0.12"), (1.5, "1.50"), (12.34, "12.3"), (1234.5, "1,234"), (-3, "-3.00")],
)
def test_number_formats_larger_values_with_fewer_decimals(value: float, shown: str) -> None:
    assert number(value) == shown


def test_tables_and_chart_compare_pxd_with_best_median_baseline(tmp_path: Path) -> None:
    path = tmp_path / "runs.jsonl"
    starts = [("wifi", 2, 1, 4), ("gigabit", 2, 1, 9), ("wifi", 9, 8, 3), ("wifi", 1, 8, 5)]
    for link, *seconds in starts:
        by_server = zip(("pxd", "one", "two"), seconds, strict=True)
        times = {name: {row: [float(value)] for row in SESSION_ROWS} for name, value in by_server}
        save_run(path, Run("a<b", link, "text", "commit", "host", 0, times))
    tables = format_tables(read_runs(path))
    assert "| 2.00 s (1.00–9.00) | 8.00 s (1.00–8.00) | 4.00 s (3.00–5.00) | 2.00 |" in tables
    assert "| 2.00 s | 1.00 s | 9.00 s | **0.50** |" in tables
    *_, win, loss = ElementTree.fromstring(draw_chart(read_runs(path))).findall("{*}rect")
    assert win.get("width") == loss.get("width")
    assert float(loss.attrib["x"]) < float(win.attrib["x"])


def test_report_labels_bars_with_both_times_and_skips_unmeasured_rows() -> None:
    short = {"pxd": {"prose": [0.004], "guest": [9.0]}, "rpc": {"prose": [0.002], "guest": [0.0]}}
    long = {"pxd": {"passage": [15.0]}, "rpc": {"passage": [30.0]}}
    runs = [Run("a", "", "", "", "", 0, short), Run("b", "", "", "", "", 0, long)]
    assert "| 9 tokens | 0 tokens | – |" in format_tables(runs)
    assert count_losses(runs) == (1, 2)
    texts = ElementTree.fromstring(draw_chart(runs)).itertext()
    labels = [text for text in texts if ", RPC" in text]
    assert labels == ["pxd 15.0 s, RPC 30.0 s", "pxd 4.00 ms, RPC 2.00 ms"]


def test_more_throughput_wins_and_whole_copies_are_shown_but_are_no_rival() -> None:
    figures = {"pxd": (60.0, 2.0), "one": (40.0, 1.0), "two": (50.0, 4.0), COPIES: (90.0, 0.5)}
    times = {
        name: {"throughput_16": [rate], "ttft_16": [wait]} for name, (rate, wait) in figures.items()
    }
    runs = [Run("a", "", "", "", "", 0, times)]
    assert "| 50.0 tokens/s | 90.0 tokens/s | 1.20 |" in format_tables(runs)
    assert "| 4.00 s | 0.50 s | **0.50** |" in format_tables(runs)
    assert count_losses(runs) == (1, 2)
    assert "pxd 60.0 tokens/s, RPC 50.0 tokens/s" in draw_chart(runs)


def test_alternate_interleaves_benchmark_runs_in_each_round() -> None:
    turns: list[tuple[str, int]] = []

    def side(name: str) -> Callable[[int], int]:
        def take(number: int) -> int:
            turns.append((name, number))
            return number

        return take

    samples = alternate(2, side("a"), side("b"))
    assert turns == [("a", 0), ("b", 0), ("a", 1), ("b", 1)]
    assert samples == [[0, 1], [0, 1]]


@pytest.mark.parametrize(
    ("layers", "nodes", "max_layers"), [(8, 2, 7), (8, 3, 3), (12, 3, 5), (28, 2, 27)]
)
def test_a_model_is_split_over_as_many_nodes_as_asked_for(
    layers: int, nodes: int, max_layers: int
) -> None:
    *_, given = split_options(models.DEMO, layers, nodes)
    assert int(given) == max_layers
    assert nodes * max_layers >= layers > (nodes - 1) * max_layers
