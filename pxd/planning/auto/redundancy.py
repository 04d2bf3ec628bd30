"""Prefers several pipelines to a single one if that costs little throughput."""

from collections.abc import Sequence
from math import fsum

from pxd.planning.auto.estimate import ScoredPipeline

REDUNDANCY_SHARE = 0.15
"""The maximum share of the objective that is given up to have more than one pipeline."""


def value_of(pipelines: Sequence[ScoredPipeline]) -> float:
    """Return a plan's objective: the sum of its pipelines' throughput scores, in tokens/s."""
    return fsum(pipeline.value for pipeline in pipelines)


def is_redundant(pipelines: Sequence[ScoredPipeline]) -> bool:
    """Whether a pipeline remains, whichever machine is lost."""
    # `machines` lists only those with several devices, as no others can be in two pipelines.
    return len(pipelines) > 1 and not frozenset.intersection(
        *(pipeline.machines for pipeline in pipelines)
    )


def is_near(pipelines: Sequence[ScoredPipeline], best: Sequence[ScoredPipeline]) -> bool:
    """Whether the value of `pipelines` is within `REDUNDANCY_SHARE` of that of `best`."""
    return value_of(pipelines) >= value_of(best) * (1 - REDUNDANCY_SHARE)


def preferred(plans: Sequence[list[ScoredPipeline]]) -> list[ScoredPipeline]:
    """The plan with the greatest value, or the redundant one with the greatest, where that is near.

    Among equals the first wins. There must be at least one plan.
    """
    best = max(plans, key=value_of)
    several = max(filter(is_redundant, plans), key=value_of, default=best)
    return several if is_near(several, best) else best
