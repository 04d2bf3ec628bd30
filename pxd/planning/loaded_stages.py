"""Joins loaded stages into pipelines that serve without loading anything.

This is the quickest way to recover from the loss of a node. A stage may begin before the previous
one ends, if its node can skip the layers that have run already (`Problem.layer_skipping_ids`).
"""

from collections import defaultdict
from collections.abc import Iterable

from pxd.planning.auto.cutting import score_placement
from pxd.planning.auto.problem import Problem
from pxd.planning.model import Placement, can_follow

Stage = tuple[str, int, int]
"""(node id, start layer, end layer)"""

BEAM_WIDTH = 32
"""How many partial pipelines that end at the same layer are extended."""


def join_loaded_stages(problem: Problem, loaded: Iterable[Stage]) -> list[Placement]:
    """Join `loaded` stages into pipelines that share no node, best first. Layers may overlap."""
    stages = sorted(stage for stage in loaded if problem.can_hold(*stage))
    placements = []
    while placement := _best_placement(problem, stages):
        placements.append(placement)
        used = {node for node, _, _ in placement}
        stages = [stage for stage in stages if stage[0] not in used]
    return placements


def _best_placement(problem: Problem, stages: list[Stage]) -> Placement:
    """A beam search from the first layer to the last; empty if the stages leave a gap."""
    # Seconds per token on each kind of node: for the layers up to each cut, and for a stage itself.
    sums, overheads, _ = problem.decode_times(1)
    # By the layer at which they end: seconds per token, skipped layers, and the stages.
    partial: defaultdict[int, list[tuple[float, int, Placement]]] = defaultdict(list)
    partial[0].append((0.0, 0, ()))
    for reached in problem.cuts[:-1]:
        beam = sorted(partial[reached])[:BEAM_WIDTH]
        if not beam:
            continue
        for node, start, end in stages:
            if can_follow(reached, start, end) and (
                start == reached or node in problem.layer_skipping_ids
            ):
                kind = problem.class_index[problem.node_index[node]]
                stage_s = (
                    sums[kind, problem.cut_index[end]] - sums[kind, problem.cut_index[reached]]
                )
                stage_s += overheads[kind]
                partial[end] += [
                    (seconds + stage_s, skipped + reached - start, (*placement, (node, start, end)))
                    for seconds, skipped, placement in beam
                    if all(node != other for other, _, _ in placement)
                ]
    complete = [placement for *_, placement in sorted(partial[problem.model.layers])[:BEAM_WIDTH]]
    # Prefer few stages: the others may make a second pipeline.
    return min(
        complete,
        key=lambda placement: (len(placement), -score_placement(problem, placement).score),
        default=(),
    )
