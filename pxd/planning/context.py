"""Chooses the context that a model's pipelines are cut for.

It is the one that people asked for; otherwise the model's own, or the longest that fits. Every
pipeline and spare must hold it, so context comes before a second pipeline.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from pxd.engine.blocks import BLOCK_TOKENS, whole_blocks
from pxd.planning.capacity import StageSizes, budgets_of
from pxd.planning.fallbacks import (
    holds_model,
    with_fallbacks,
    with_fewest_cpu_layers,
)
from pxd.planning.model import Chain, ModelCost, NodeOffer, PlanSettings
from pxd.planning.result import PlanInputs
from pxd.planning.working_memory import working_bytes

MIN_CONTEXT = 1024
"""Unless people ask for less, a model waits for more memory rather than serve a shorter one."""
AGENT_CONTEXT = 32_768
"""What coding agents need."""
MAX_SLOWDOWN = 4.0
"""A context beyond `AGENT_CONTEXT` is not worth nodes that are this much slower than the others."""


def settings_for(model: ModelCost, requested: int = 0) -> PlanSettings:
    """Settings for exactly the `requested` context or, if that is 0, for the longest that fits."""
    goal = requested or model.context or AGENT_CONTEXT
    # Where an encoder truncates texts must not depend on the memory that happens to be free.
    least = goal if requested or model.encoder else min(MIN_CONTEXT, goal)
    return PlanSettings(
        min_kv_tokens=whole_blocks(least),
        max_kv_tokens=whole_blocks(goal),
        working_bytes=working_bytes(model),
    )


def with_context(inputs: PlanInputs) -> PlanInputs:
    """Decide on the context, which becomes `min_kv_tokens`, and on the use of the hosts' memory.
    Applying it again changes nothing."""
    eased = with_fallbacks(inputs)
    low, high = inputs.settings.min_kv_tokens, inputs.settings.max_kv_tokens
    if eased != inputs:
        # Each further token pushes weights out of a GPU.
        high = min(high, AGENT_CONTEXT)
    if high > low:
        offers = _fast_enough(eased) if high > AGENT_CONTEXT else eased.offers
        low = max_context(replace(eased, offers=offers), low, high) or low
    return with_fewest_cpu_layers(for_tokens(eased, low))


def for_tokens(inputs: PlanInputs, tokens: int) -> PlanInputs:
    """The same inputs for a KV cache of exactly so many positions."""
    settings = replace(inputs.settings, min_kv_tokens=tokens, max_kv_tokens=tokens)
    return replace(inputs, settings=settings)


def max_context(inputs: PlanInputs, low: int, high: int) -> int:
    """The longest context from `low` to `high` that one pipeline holds; 0 if there is none."""
    return longest(low, high, lambda tokens: holds_model(for_tokens(inputs, tokens)))


def context_of_chain(inputs: PlanInputs, chain: Chain, high: int) -> int:
    """The longest context up to `high` that a pipeline holds, if it holds `min_kv_tokens`."""
    model, settings, budgets = inputs.model, inputs.settings, budgets_of(inputs)

    def holds(tokens: int) -> bool:
        sizes = StageSizes(model, tokens)
        return all(sizes.fits(budgets[node], start, end) for node, start, end in chain)

    return longest(settings.min_kv_tokens, high, holds)


def longest(low: int, high: int, holds: Callable[[int], bool]) -> int:
    """The max tokens from `low` to `high`, in steps of a block, for which `holds`; 0 if none."""
    if holds(high):
        return high
    steps = range(low, high, BLOCK_TOKENS)
    count = bisect_left(steps, True, key=lambda tokens: not holds(tokens))
    return steps[count - 1] if count else 0


def _fast_enough(inputs: PlanInputs) -> tuple[NodeOffer, ...]:
    """The fastest nodes that hold `AGENT_CONTEXT` together, and those that are not much slower."""
    offers = inputs.offers
    speeds = sorted({offer.bandwidth for offer in offers if offer.bandwidth}, reverse=True)
    if not speeds or speeds[0] <= MAX_SLOWDOWN * speeds[-1]:
        return offers

    def suffice(speed: float) -> bool:
        fast = replace(inputs, offers=_at_least(offers, speed))
        return holds_model(for_tokens(fast, AGENT_CONTEXT))

    slowest = speeds[bisect_left(speeds, True, hi=len(speeds) - 1, key=suffice)]
    return _at_least(offers, slowest / MAX_SLOWDOWN)


def _at_least(offers: Sequence[NodeOffer], bandwidth: float) -> tuple[NodeOffer, ...]:
    return tuple(o for o in offers if o.fixed_layers or not 0 < o.bandwidth < bandwidth)
