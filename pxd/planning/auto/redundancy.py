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
    # `machines` lists only those with several devices, as no others can be in two pipelines.
    return len(pipelines) > 1 and not frozenset.intersection(
        *(pipeline.multi_device_machines for pipeline in pipelines)
    )


def is_nearly_as_good(pipelines: Sequence[ScoredPipeline], best: Sequence[ScoredPipeline]) -> bool:
    """Whether the value of `pipelines` is within `MAX_REDUNDANCY_COST` of that of `best`."""
    return total_score(pipelines) >= total_score(best) * (1 - MAX_REDUNDANCY_COST)


def choose_best_plan(plans: Sequence[list[ScoredPipeline]]) -> list[ScoredPipeline]:
    """The plan with the greatest value, or the redundant one with the greatest, where that is near.

    Among equals the first wins. There must be at least one plan.
    """
    best = max(plans, key=total_score)
    several = max(filter(is_redundant, plans), key=total_score, default=best)
    return several if is_nearly_as_good(several, best) else best
