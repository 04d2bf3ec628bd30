"""Corrects the planner's estimates by what speed tests have found."""

from collections.abc import Sequence
from statistics import geometric_mean

from msgspec.structs import replace

from pxd.planning.auto.problem import STAGE_OVERHEAD_S, Problem, known_speeds
from pxd.planning.grouping.timings import PipelineTiming
from pxd.planning.groups import has_group
from pxd.planning.result import PlanInputs


def calibrated(inputs: PlanInputs, timings: Sequence[PipelineTiming]) -> PlanInputs:
    """The inputs with each device as fast as the tests of pipelines without a group have shown.
    The others miss their rooflines by as much.

    What stages measure while they serve is left out: it depends on the clients' contexts.
    """
    speeds = zip(inputs.offers, known_speeds(inputs.offers), strict=True)
    offers = tuple(
        replace(offer, tflops=tflops, bandwidth=width * offer.expansion, measured=None)
        for offer, (tflops, width) in speeds
    )
    problem = Problem(replace(inputs, offers=offers))
    sums, _ = problem.decode(1)
    scales: dict[str, float] = {}
    # A device's own test says most about it, so those come last.
    for timing in sorted(timings, key=lambda each: -len(each.chain)):
        chain = timing.chain
        known = all(node in problem.index_of and end in problem.cut_at for node, _, end in chain)
        if has_group(chain) or not (timing.token_s and chain and known):
            continue
        order = [problem.index_of[node] for node, _, _ in chain]
        ends = [0, *(problem.cut_at[end] for _, _, end in chain)]
        rows = [problem.kinds[node] for node in order]
        expected = float((sums[rows, ends[1:]] - sums[rows, ends[:-1]]).sum())
        beside = sum(problem.hops(order)) + len(chain) * STAGE_OVERHEAD_S
        if expected > 0:
            scale = max(timing.token_s - beside, timing.token_s / 10) / expected
            scales |= {node: scale for node, _, _ in chain}
    usual = geometric_mean(scales.values()) if scales else 1.0
    factors = [usual if o.slow else scales.get(o.id, usual) for o in offers]
    scaled = (
        replace(offer, tflops=offer.tflops / scale, bandwidth=offer.bandwidth / scale)
        for offer, scale in zip(offers, factors, strict=True)
    )
    return replace(inputs, offers=tuple(scaled))
