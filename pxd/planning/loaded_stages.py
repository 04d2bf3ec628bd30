"""Joins stages that are still loaded into pipelines, to recover quickly from the loss of a node.

Suppose a 32-layer model ran as A[0, 20) -> B[20, 32) and C[0, 16) -> D[16, 32), and B and C are
lost. A -> D can serve without loading anything: D just skips layers 16 to 19, which A has run.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from pxd.planning.model import Placement, can_follow, node_ids_of
from pxd.planning.problem import Problem
from pxd.planning.workload import WorkloadTimer

BEAM_WIDTH = 32
"""How many partial pipelines that end at the same layer are extended."""


class _PartialPipeline(NamedTuple):
    """The first stages of a pipeline. Sorting puts the fastest first."""

    decode_s: float = 0.0
    num_skipped_layers: int = 0
    stages: Placement = ()


def join_loaded_stages(problem: Problem, loaded: Iterable[tuple[str, int, int]]) -> list[Placement]:
    """Join stages, given as (node id, start, end), into node-disjoint pipelines, best first."""

    def rank(placement: Placement) -> tuple[int, float]:
        # Few stages leave nodes for a second pipeline.
        return len(placement), WorkloadTimer(problem).time_placement(placement).seconds

    stages = sorted(stage for stage in loaded if problem.can_hold(*stage))
    placements = []
    while candidates := _find_complete_pipelines(problem, stages):
        placements.append(min(candidates, key=rank))
        used = node_ids_of(placements[-1])
        stages = [(node_id, start, end) for node_id, start, end in stages if node_id not in used]
    return placements


def _find_complete_pipelines(
    problem: Problem, stages: list[tuple[str, int, int]]
) -> list[Placement]:
    """Beam-search from the first layer to the last. The result is empty if there is a gap."""
    by_end_layer = defaultdict(list, {0: [_PartialPipeline()]})
    for layer in problem.cuts[:-1]:  # Every layer at which a stage may start.
        beam = sorted(by_end_layer[layer])[:BEAM_WIDTH]
        for node_id, start, end in stages:
            can_begin = start == layer or node_id in problem.layer_skipping_ids
            if not (beam and can_begin and can_follow(layer, start, end)):
                continue
            stage_s = _estimate_decode_seconds(problem, node_id, layer, end)
            for pipeline in beam:
                if node_id in node_ids_of(pipeline.stages):
                    continue
                extended = _PartialPipeline(
                    decode_s=pipeline.decode_s + stage_s,
                    num_skipped_layers=pipeline.num_skipped_layers + layer - start,
                    stages=(*pipeline.stages, (node_id, start, end)),
                )
                by_end_layer[end].append(extended)
    return [pipeline.stages for pipeline in sorted(by_end_layer[problem.model.layers])[:BEAM_WIDTH]]


def _estimate_decode_seconds(problem: Problem, node_id: str, start: int, end: int) -> float:
    """Return the time of one decode step through layers [start, end) on a node."""
    times = problem.decode_times(batch=1)
    node_class = problem.class_index[problem.node_index[node_id]]
    cumulative_s = times.cumulative_s[node_class]
    layers_s = cumulative_s[problem.cut_index[end]] - cumulative_s[problem.cut_index[start]]
    return float(layers_s + times.overhead_s[node_class])
