"""Assigns unused nodes as standbys for the stages where they help most."""

from collections.abc import Container, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from pxd.planning.problem import Problem
from pxd.planning.result import LoadedRange
from pxd.planning.workload import TimedPipeline, as_placement

LoadedRanges = Mapping[str, AbstractSet[tuple[int, int]]]
"""The ranges of layers that nodes have loaded."""


@dataclass
class _Stage:
    """A stage of a running pipeline, and how many spares back it up so far."""

    start: int
    end: int
    workload_s: float
    weight_bytes: int
    num_spares: int = 0


def assign_spares(
    problem: Problem,
    pipelines: Sequence[TimedPipeline],
    nodes: Sequence[str],
    loaded_ranges: LoadedRanges,
) -> tuple[LoadedRange, ...]:
    """Return a spare for each of `nodes`, with an empty range if the node can back up no stage.

    A spare keeps a stage's layers loaded, so that it can take over at once.
    """
    stages = [
        _Stage(start, end, pipeline.seconds, problem.sizes.weight_bytes(start, end))
        for pipeline in pipelines
        for _, start, end in as_placement(problem, pipeline)
    ]
    # Nodes that have layers loaded choose first, so that they can keep them.
    ordered_nodes = sorted(
        nodes, key=lambda node: (node not in loaded_ranges, problem.node_index.get(node, -1), node)
    )
    spares = []
    for node in ordered_nodes:
        candidates = [stage for stage in stages if _can_back_up(problem, node, stage)]
        if not candidates:
            spares.append(LoadedRange(node, start=0, end=0))
            continue
        chosen = _choose_stage(candidates, loaded_ranges.get(node, ()))
        chosen.num_spares += 1
        spares.append(LoadedRange(node, chosen.start, chosen.end))
    return tuple(spares)


def _can_back_up(problem: Problem, node: str, stage: _Stage) -> bool:
    budget = problem.budgets.get(node)
    # Encoders get no spares, and the CPU beside a GPU never becomes one.
    if budget is None or budget.is_fallback or problem.model.encoder:
        return False
    return problem.sizes.fits(budget, stage.start, stage.end)


def _choose_stage(stages: list[_Stage], loaded: Container[tuple[int, int]]) -> _Stage:
    """Choose the stage to back up, for a node that has the layer ranges in `loaded`."""
    return min(
        stages,
        key=lambda stage: (
            (stage.start, stage.end) not in loaded,  # Prefer layers that need no loading,
            stage.num_spares,  # then the least protected stage,
            stage.workload_s,  # then the fastest pipeline,
            -stage.weight_bytes,  # then the stage that takes longest to load.
            stage.start,
        ),
    )
