"""What scripts/bench makes of its samples."""

from collections.abc import Callable

import pytest

from tests.checks.bench import models
from tests.checks.bench.bench import alternate
from tests.checks.bench.nodes import split_options
from tests.checks.bench.report import TARGETS, Row, Target, compare, lines, number, target_lines


def row(key: str, *ours: float, ratios: tuple[float, ...] = ()) -> Row:
    return Row(section="one", key=key, what=key, unit="ms", ours=ours, ratios=ratios)


def test_ratios_compare_samples_of_one_round_and_more_than_1_is_better() -> None:
    times = compare("one", "k", "w", "ms", [10, 20], [20, 10], more_is_better=False)
    rates = compare("one", "k", "w", "tokens/s", [10, 20], [20, 10], more_is_better=True)
    assert times.ratios == (2.0, 0.5)
    assert rates.ratios == (0.5, 2.0)


def test_series_of_unequal_length_are_refused() -> None:
    with pytest.raises(ValueError):
        compare("one", "k", "w", "ms", [1.0], [1.0, 2.0], more_is_better=True)


@pytest.mark.parametrize(
    ("target", "found", "verdict"),
    [
        (Target(what="w", key="k", min_ratio=1.2), row("k", 9, ratios=(1.0, 1.2, 5.0)), "ok"),
        (Target(what="w", key="k", min_ratio=1.2), row("k", 9, ratios=(1.0, 1.1, 5.0)), "below"),
        (Target(what="w", key="k", max_value=2.0), row("k", 1.0, 2.0, 9.0), "ok"),
        (Target(what="w", key="k", max_value=2.0), row("k", 1.0, 2.1, 9.0), "below"),
        (Target(what="w", key="k", max_value=2.0), row("k", -0.5), "ok"),
        (Target(what="w", key="k", max_value=2.0), row("other", 1.0), "not measured"),
    ],
)
def test_a_target_judges_the_median(target: Target, found: Row, verdict: str) -> None:
    assert target.verdict([found]) == verdict


def test_each_target_has_a_line_with_what_was_measured() -> None:
    shown = target_lines([row("split.tiny.overhead", 0.4, 0.5, 0.6)])
    assert len(shown) == len(TARGETS)
    (overhead,) = [line for line in shown if line.lstrip().startswith("overhead")]
    assert overhead.split()[-6:] == ["≤", "2", "ms", "0.50", "ms", "ok"]
    assert sum("not measured" in line for line in shown) == len(TARGETS) - 1


def test_the_table_shows_medians_and_extremes() -> None:
    compared = compare("one", "k", "per token", "ms", [10, 30, 20], [40, 30, 40],
                       more_is_better=False)  # fmt: skip
    (line,) = lines([compared])
    assert line.split() == ["per", "token", "20.0", "vs", "40.0", "ms", "2.00x",
                            "1.00", "to", "4.00"]  # fmt: skip


@pytest.mark.parametrize(
    ("value", "shown"),
    [(0, "0"), (0.123, "0.12"), (1.5, "1.50"), (12.34, "12.3"), (1234.5, "1,234"), (-3, "-3.00")],
)
def test_numbers_have_no_more_digits_than_they_deserve(value: float, shown: str) -> None:
    assert number(value) == shown


def test_sides_take_turns() -> None:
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
