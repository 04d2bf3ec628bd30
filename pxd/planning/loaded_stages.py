"""Joins stages that are still loaded into pipelines, to recover quickly from the loss of a node.

Suppose a 32-layer model ran as A[0, 20) -> B[20, 32) and C[0, 16) -> D[16, 32), and B and C are
lost. A -> D can serve without loading anything: D just skips layers 16 to 19, which A has run.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from pxd.planning.model import Placement, can_follow
from pxd.planning.problem import Problem
from pxd.planning.workload import WorkloadTimer

BEAM_WIDTH = 32
"""How many partial pipelines that end at the same layer are extended."""


class _LoadedStage(NamedTuple):
    """Layers [start, end) that a node has loaded."""

    node_id: str
    start: int
    end: int


class _PartialPipeline(NamedTuple):
    """The first stages of a pipeline. Sorting puts the fastest first."""

    decode_s: float
    num_skipped_layers: int
    stages: tuple[_LoadedStage, ...]

    def uses_node(self, node_id: str) -> bool:
        return any(stage.node_id == node_id for stage in self.stages)

    def to_placement(self) -> Placement:
        return tuple((stage.node_id, stage.start, stage.end) for stage in self.stages)


def join_loaded_stages(problem: Problem, loaded: Iterable[tuple[str, int, int]]) -> list[Placement]:
    """Join stages, given as (node id, start, end), into node-disjoint pipelines, best first."""
    stages = sorted(
        _LoadedStage(node_id, start, end)
        for node_id, start, end in loaded
        if problem.can_hold(node_id, start, end)
    )
    placements = []
    while candidates := _find_complete_pipelines(problem, stages):
        best = _choose_best(problem, candidates)
        placements.append(best.to_placement())
        stages = [stage for stage in stages if not best.uses_node(stage.node_id)]
    return placements


def _find_complete_pipelines(
    problem: Problem, stages: list[_LoadedStage]
) -> list[_PartialPipeline]:
    """Beam-search from the first layer to the last. The result is empty if there is a gap."""
    by_end_layer: defaultdict[int, list[_PartialPipeline]] = defaultdict(list)
    by_end_layer[0].append(_PartialPipeline(decode_s=0.0, num_skipped_layers=0, stages=()))
    for layer in problem.cuts[:-1]:  # Every layer at which a stage may start.
        beam = sorted(by_end_layer[layer])[:BEAM_WIDTH]
        if not beam:
            continue
        for stage in stages:
            if not _can_continue_at(problem, stage, layer):
                continue
            stage_s = _estimate_decode_seconds(problem, stage.node_id, layer, stage.end)
            for pipeline in beam:
                if pipeline.uses_node(stage.node_id):
                    continue
                extended = _PartialPipeline(
                    decode_s=pipeline.decode_s + stage_s,
                    num_skipped_layers=pipeline.num_skipped_layers + layer - stage.start,
                    stages=(*pipeline.stages, stage),
                )
                by_end_layer[stage.end].append(extended)
    return sorted(by_end_layer[problem.model.layers])[:BEAM_WIDTH]


def _can_continue_at(problem: Problem, stage: _LoadedStage, layer: int) -> bool:
    """Whether `stage` can take over at `layer`, skipping any earlier layers that it holds."""
    if not can_follow(layer, stage.start, stage.end):
        return False
    return stage.start == layer or stage.node_id in problem.layer_skipping_ids


def _estimate_decode_seconds(problem: Problem, node_id: str, start: int, end: int) -> float:
    """Return the time of one decode step through layers [start, end) on a node."""
    times = problem.decode_times(batch=1)
    node_class = problem.class_index[problem.node_index[node_id]]
    cumulative_s = times.cumulative_s[node_class]
    layers_s = cumulative_s[problem.cut_index[end]] - cumulative_s[problem.cut_index[start]]
    return float(layers_s + times.overhead_s[node_class])


def _choose_best(problem: Problem, candidates: list[_PartialPipeline]) -> _PartialPipeline:
    """Prefer few stages, which leaves nodes for a second pipeline, and then a short workload."""
    min_stages = min(len(pipeline.stages) for pipeline in candidates)
    shortest = [pipeline for pipeline in candidates if len(pipeline.stages) == min_stages]
    timer = WorkloadTimer(problem)
    return min(shortest, key=lambda pipeline: timer.time_placement(pipeline.to_placement()).seconds)
