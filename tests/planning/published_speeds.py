"""Compares the speed model with published measurements.

`python -m tests.planning.published_speeds [FILE]` prints the ratios, also for a file of new rows.
"""

import json
import math
import sys
from itertools import combinations
from pathlib import Path
from statistics import median
from typing import Any

from msgspec.structs import replace

from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.control.inputs import inputs_from_records
from pxd.models.catalog import Repository, find_catalog_entry
from pxd.models.read_cost import scale_cost
from pxd.planning.links import Link
from pxd.planning.machines import find_machine
from pxd.planning.problem import Problem, StepTimes
from pxd.planning.speed import PREFILL_CHUNK

PUBLISHED = Path(__file__).parent / "data/published_speeds.json"
Row = dict[str, Any]


def read_rows(path: Path = PUBLISHED) -> list[Row]:
    return json.loads(path.read_text())["rows"]


def _problem(row: Row) -> Problem:
    """The row's model and machines. Memory is ample, because the row says where the layers are."""
    entry = find_catalog_entry(row["model"])
    assert entry is not None
    size = int(row["file_gb"] * 1e9)
    if "MLX" in row["engine"]:
        cost = scale_cost(entry.cost(entry.repositories[0]), size)
    else:
        cost = entry.cost(Repository("", size=size))
    nodes = [
        make_hypothetical_node(str(index), replace(find_machine(name), memory_gib=4096), ram_gib=64)
        for index, name in enumerate(row["machines"])
    ]
    links = (
        Link(a.id, b.id, row["link"]["rtt_ms"] / 1000, row["link"]["gb_per_s"])
        for a, b in combinations(nodes, 2)
    )
    cost = replace(cost, splits=tuple(range(1, cost.layers)))
    return Problem(replace(inputs_from_records("", cost, nodes), links=tuple(links)))


def ratios(row: Row) -> dict[str, float]:
    """Predicted over measured speed, for `prompt_tps` and `decode_tps` if they are published."""
    problem = _problem(row)
    count = len(row["machines"])
    order = [problem.node_index[str(index)] for index in range(count)]
    ends = [problem.last_cut_index * (index + 1) // count for index in range(count)]
    offloaded = problem.sizes.expert_bytes(0, row.get("host_layers", 0))

    def seconds(tables: StepTimes, positions: int) -> float:
        stages = problem.stage_seconds(tables, order, ends).sum()
        in_ram = offloaded * tables.offloaded_byte_s[problem.class_index[order[0]]]
        return stages + in_ram + sum(problem.hop_seconds(order, positions))

    chunk = math.ceil(row["prompt"] / math.ceil(row["prompt"] / PREFILL_CHUNK))
    depth = row["depth"] + row["prompt"] / 2
    predicted = {
        "prompt_tps": chunk / seconds(problem.prefill_times(chunk, depth), chunk),
        "decode_tps": 1 / seconds(problem.decode_times(1, depth), 1),
    }
    return {metric: speed / row[metric] for metric, speed in predicted.items() if row[metric]}


def accuracy(rows: list[Row], metric: str) -> tuple[float, float]:
    """The median error, and the share of the predictions that are within a factor of 2."""
    factors = [math.exp(abs(math.log(ratios(row)[metric]))) for row in rows if row[metric]]
    return median(factors) - 1, len([factor for factor in factors if factor <= 2]) / len(factors)


def main() -> None:
    rows = read_rows(*map(Path, sys.argv[1:]))
    for row in rows:
        cells = "  ".join(f"{metric} {ratio:.2f}" for metric, ratio in ratios(row).items())
        print(f"{row['machines'][0]:22}{row['model']:20}{cells}")
    for metric in ("prompt_tps", "decode_tps"):
        error, share = accuracy(rows, metric)
        print(f"{metric}: median error {error:.0%}, {share:.0%} within a factor of 2")


if __name__ == "__main__":
    main()
