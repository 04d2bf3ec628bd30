"""Estimates what prompts lose in a group: all of their positions cross its links in every layer."""

from msgspec.structs import replace

from pxd.planning.auto.cutting import as_cut
from pxd.planning.auto.estimate import estimate
from pxd.planning.auto.problem import Problem, with_rated_speeds
from pxd.planning.fixed_layers import fixed_placements, has_fixed
from pxd.planning.grouping.search import LatencySearch, token_seconds
from pxd.planning.groups import has_group
from pxd.planning.model import Placement
from pxd.planning.result import ClusterPlan, PlanInputs

LONG_PROMPT = 30_000
"""Tokens with which a coding agent begins."""
NOTICEABLE = 1.2


def prompt_seconds(inputs: PlanInputs, placement: Placement) -> float:
    """The time to the first token of the workload's prompt, in a pipeline that fits."""
    # Quantised weights save memory traffic, but a prompt's arithmetic has 16 bits.
    model = replace(inputs.model, compute_scale=min(inputs.model.compute_scale, 1.0))
    problem = Problem(replace(inputs, model=model))
    return estimate(problem, as_cut(problem, placement)).ttft_s


def long_prompt_slowdown(inputs: PlanInputs, plan: ClusterPlan) -> float:
    """How many times longer a long prompt takes in the plan's first pipeline with a group than in
    the fastest one without; 0 if that is not noticeable, or if one of them is missing."""
    grouped = next((each.placement for each in plan.pipelines if has_group(each.placement)), None)
    if grouped is None:
        return 0.0
    workload = replace(inputs.workload, prompt=min(LONG_PROMPT, plan.context))
    plain = with_rated_speeds(replace(inputs, groups=(), workload=workload))
    problem = Problem(plain)
    if has_fixed(plain):
        placements = fixed_placements(plain, problem.sizes)
    else:
        placements = list(LatencySearch(plain).placements())
    alone = min(placements, key=lambda placement: token_seconds(problem, placement), default=None)
    if alone is None:
        return 0.0
    seconds = prompt_seconds(replace(plain, groups=inputs.groups), grouped)
    slowdown = seconds / prompt_seconds(plain, alone)
    return round(min(slowdown, 1e6), 1) if slowdown >= NOTICEABLE else 0.0
