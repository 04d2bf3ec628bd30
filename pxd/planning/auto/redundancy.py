"""Prefers several pipelines to a single one if that costs little throughput."""

from collections.abc import Sequence
from math import fsum

from pxd.planning.auto.estimate import ScoredPipeline

MAX_REDUNDANCY_COST = 0.15
"""The maximum share of the objective that is given up to have more than one pipeline."""


def total_score(pipelines: Sequence[ScoredPipeline]) -> float:
    """Return a plan's objective: the sum of its pipelines' throughput scores, in tokens/s."""
    return fsum(pipeline.score for pipeline in pipelines)


def is_redundant(pipelines: Sequence[ScoredPipeline]) -> bool:
    """Whether a pipeline remains, whichever machine is lost."""
    if len(pipelines) <= 1:
        return False
    # Only a machine with several devices can be in more than one pipeline.
    machine_sets = [pipeline.multi_device_machines for pipeline in pipelines]
    in_every_pipeline = frozenset.intersection(*machine_sets)
    return not in_every_pipeline


def is_nearly_as_good(pipelines: Sequence[ScoredPipeline], best: Sequence[ScoredPipeline]) -> bool:
    """Whether the score of `pipelines` is within `MAX_REDUNDANCY_COST` of that of `best`."""
    return total_score(pipelines) >= total_score(best) * (1 - MAX_REDUNDANCY_COST)


def choose_best_plan(plans: Sequence[list[ScoredPipeline]]) -> list[ScoredPipeline]:
    """Return the best redundant plan if it is nearly as good as the best plan, or else that one.

    Among equals the first wins. There must be at least one plan.
    """
    best = max(plans, key=total_score)
    best_redundant = max(filter(is_redundant, plans), key=total_score, default=best)
    return best_redundant if is_nearly_as_good(best_redundant, best) else best
