"""Assigns unused nodes as standbys for the stages where they help most."""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from pxd.planning.auto.cutting import LoadedRanges, as_placement
from pxd.planning.auto.estimate import ScoredPipeline
from pxd.planning.auto.problem import Problem
from pxd.planning.result import Spare


class _Stage(NamedTuple):
    priority: tuple[float, int, int]
    """Lower values get a spare first."""
    layers: tuple[int, int]


def assign_spares(
    problem: Problem,
    pipelines: Sequence[ScoredPipeline],
    nodes: Sequence[str],
    loaded_ranges: LoadedRanges,
) -> tuple[Spare, ...]:
    """Return a spare for each of `nodes`, with an empty range if the node can back up no stage.

    A spare keeps a stage's layers loaded, so that it can take over at once. A node prefers a range
    that it already holds, then the stage with the fewest spares, then the pipeline with the most
    tokens/s, and then the largest stage, which takes longest to load.
    """
    stages = [
        _Stage((-pipeline.score, -problem.sizes.weight_bytes(start, end), start), (start, end))
        for pipeline in pipelines
        for _, start, end in as_placement(problem, pipeline)
    ]
    num_spares: Counter[int] = Counter()
    spares = []
    indices = problem.node_index
    # Nodes that have layers loaded (`loaded_ranges`) choose first, so that they can keep them.
    for node in sorted(
        nodes, key=lambda node: (node not in loaded_ranges, indices.get(node, -1), node)
    ):
        budget = problem.budgets.get(node)
        loaded = loaded_ranges.get(node, ())
        fitting = [
            index
            for index, stage in enumerate(stages)
            if budget is not None
            and not budget.is_fallback
            and problem.sizes.fits(budget, *stage.layers)
        ]
        if not fitting or problem.model.encoder:
            spares.append(Spare(node, 0, 0))
            continue
        chosen = min(
            fitting,
            key=lambda i: (stages[i].layers not in loaded, num_spares[i], stages[i].priority),
        )
        num_spares[chosen] += 1
        spares.append(Spare(node, *stages[chosen].layers))
    return tuple(spares)
