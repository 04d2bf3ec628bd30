"""Chooses the context of a new pipeline, by comparing whole plans.

The first plan takes the fastest devices, with the longest context that they hold, up to the target.
A longer plan on other devices replaces it if it is no slower, or if its context times its tokens
per second is `PRODUCT_GAIN` times as large.
"""

import math
from functools import cached_property, lru_cache

from msgspec.structs import replace

from pxd.planning.context import find_max_context, target_context, with_exact_context
from pxd.planning.estimate import estimate_pipeline
from pxd.planning.fastest import WorkloadSearch
from pxd.planning.fixed_layers import build_fixed_pipelines, has_fixed_layers
from pxd.planning.layout_choice import choose_layout, make_room_for_layout
from pxd.planning.problem import Problem, with_rated_speeds
from pxd.planning.result import PlanInputs
from pxd.planning.workload import TimedPipeline, WorkloadTimer, as_placement
from pxd.scheduler.blocks import BLOCK_TOKENS, round_up_to_blocks

PRODUCT_GAIN = 1.5
"""How many times larger the product of context and speed must be for a slower plan to win. Half
the speed for ten times the context is a gain, and a quarter of it for four times is not."""


class _Candidate:
    """The fastest pipeline for the context of a problem."""

    def __init__(self, problem: Problem, pipeline: TimedPipeline) -> None:
        self._problem = problem
        self._pipeline = pipeline
        self.context = problem.sizes.min_kv_tokens

    @cached_property
    def tokens_per_s(self) -> float:
        """The speed of generation as `pxd plan` shows it, which is with the layout."""
        problem = self._problem
        pipeline = self._pipeline
        if not has_fixed_layers(problem.inputs):
            pipeline = make_room_for_layout(problem, pipeline)
        layout = choose_layout(problem, as_placement(problem, pipeline))
        laid_out = problem.with_layout(layout)
        timer = WorkloadTimer(laid_out, layout.batch)
        return 1 / estimate_pipeline(laid_out, timer, pipeline).token_s

    def is_slower_than(self, shorter: "_Candidate") -> bool:
        """Whether it needs more time for the workload of a plan with a shorter context."""
        timer = WorkloadTimer(self._problem, context=shorter.context)
        seconds = timer.workload_seconds(self._pipeline.order, self._pipeline.ends)
        return seconds > shorter._pipeline.seconds

    def max_context_of_devices(self, high: int) -> int:
        """Return the longest context up to `high` that its devices hold, with any cuts."""
        inputs = self._problem.inputs
        used = {self._problem.node_ids[node] for node in self._pipeline.order}
        # The other devices stay among the offers, since a CPU's RAM holds the experts of its GPU.
        offers = tuple(
            offer if offer.id in used else replace(offer, max_layers=0) for offer in inputs.offers
        )
        return find_max_context(replace(inputs, offers=offers), self.context, high)


def choose_context(inputs: PlanInputs) -> PlanInputs:
    """Decide on the context, which becomes `min_kv_tokens`. Applying it again changes nothing.

    If nothing fits, it is the shortest one, for which the planner then reports the shortage.
    """
    if inputs.settings.min_kv_tokens == target_context(inputs.settings):
        return with_exact_context(inputs, inputs.settings.min_kv_tokens)
    # Measured speeds vary with the load, and the context that clients are told must not.
    return with_exact_context(inputs, _compare_plans(with_rated_speeds(inputs)))


@lru_cache(maxsize=128)
def _compare_plans(inputs: PlanInputs) -> int:
    """Go through the plans from the fastest to the longest, and return the winner's context."""
    target = target_context(inputs.settings)
    tokens = inputs.settings.min_kv_tokens
    best: _Candidate | None = None
    while tokens <= target and (plan := _find_fastest(with_exact_context(inputs, tokens))):
        longest = plan.max_context_of_devices(target)
        if longest == target and best is None:
            return target  # The fastest devices hold it, so there is nothing to compare.
        if longest > tokens:
            tokens = longest  # For that context, other devices may be the fastest.
            continue
        min_tokens = 0
        if best and plan.is_slower_than(best):
            min_product = PRODUCT_GAIN * best.context * best.tokens_per_s
            min_tokens = math.ceil(min_product / plan.tokens_per_s)
        if tokens >= min_tokens:
            best = plan
        # Longer plans are no faster than this one, so they too need `min_tokens` to win.
        tokens = max(tokens + BLOCK_TOKENS, round_up_to_blocks(min_tokens))
    return best.context if best else inputs.settings.min_kv_tokens


@lru_cache(maxsize=16)
def _find_fastest(inputs: PlanInputs) -> _Candidate | None:
    """This is cached because the leader compares the same plans from several minimum contexts."""
    problem = Problem(inputs)
    search = WorkloadSearch(problem)
    if has_fixed_layers(inputs):
        placements = build_fixed_pipelines(inputs, problem.sizes)
        pipeline = min(map(search.timer.time_placement, placements), default=None)
    else:
        pipeline = search.find_fastest(range(len(problem.node_ids)))
    return _Candidate(problem, pipeline) if pipeline else None
