"""Works out which contexts a model may get, and which of them fit. `context_choice.py` chooses.

A context that the user asked for is used as it is. Otherwise the target is `AGENT_CONTEXT`, capped
by the model's limit. A pipeline serves more only with memory that is left over.

Contexts, including all `low` and `high` bounds, are in tokens. `PlanSettings` starts out with a
range, from `min_kv_tokens` to `max_kv_tokens`. Deciding on the context sets both to one value.
"""

from bisect import bisect_left
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from pxd.planning.capacity import Budget, StageSizes, compute_budgets
from pxd.planning.fixed_layers import build_fixed_pipelines, has_fixed_layers
from pxd.planning.model import (
    AGENT_CONTEXT,
    NO_LAYOUT,
    Layout,
    ModelCost,
    Placement,
    PlanSettings,
    node_ids_of,
)
from pxd.planning.result import PlanInputs
from pxd.planning.strategies.farthest import find_farthest_chain
from pxd.planning.working_memory import working_bytes
from pxd.scheduler.blocks import BLOCK_TOKENS, round_up_to_blocks

MIN_CONTEXT = 1024
"""Unless people ask for less, a model waits for more memory rather than serve a shorter one."""
DEFAULT_CONTEXT = 32_768
"""The context of a model whose files state none."""
SYSTEM_RAM_DEVICES = ("cpu", "metal")
MAX_RAM_CONTEXT = AGENT_CONTEXT
"""llama.cpp holds its whole context from the load on. On these devices that is the owner's RAM, so
a longer one needs `--context`."""


def make_plan_settings(model: ModelCost, requested: int = 0) -> PlanSettings:
    """Settings for exactly the `requested` context or, if that is 0, for the longest that fits."""
    max_tokens = requested or model.context or DEFAULT_CONTEXT
    # Where an encoder truncates texts must not depend on the memory that happens to be free.
    min_tokens = max_tokens if requested or model.encoder else min(MIN_CONTEXT, max_tokens)
    return PlanSettings(
        min_kv_tokens=round_up_to_blocks(min_tokens),
        max_kv_tokens=round_up_to_blocks(max_tokens),
        working_bytes=working_bytes(model),
    )


def target_context(settings: PlanSettings) -> int:
    """The context that pipelines are cut for, if memory allows."""
    return max(settings.min_kv_tokens, min(settings.max_kv_tokens, AGENT_CONTEXT))


def can_hold_model(inputs: PlanInputs) -> bool:
    """Whether the offers hold one pipeline."""
    sizes = StageSizes(inputs.model, inputs.settings.min_kv_tokens, inputs.settings.min_requests)
    if has_fixed_layers(inputs):
        return bool(build_fixed_pipelines(inputs, sizes))
    budgets = compute_budgets(inputs)
    if (
        sum(budget.weight_bytes + budget.host_expert_bytes for budget in budgets.values())
        < inputs.model.total_bytes
    ):
        return False
    # With memory to spare any order will do, and the search for one is slow in a large cluster.
    cut_index = 0
    for budget in budgets.values():
        cut_index = sizes.farthest_cut(budget, cut_index)
        if sizes.cuts[cut_index] == inputs.model.layers:
            return True
    return find_farthest_chain(sizes, budgets).end_layer == inputs.model.layers


def with_exact_context(inputs: PlanInputs, tokens: int) -> PlanInputs:
    """The same inputs for a KV cache of exactly so many positions."""
    settings = replace(inputs.settings, min_kv_tokens=tokens, max_kv_tokens=tokens)
    return replace(inputs, settings=settings)


def with_min_requests(inputs: PlanInputs, count: int) -> PlanInputs:
    """The same inputs for pipelines that have room for at least so many requests."""
    return replace(inputs, settings=replace(inputs.settings, min_requests=count))


def find_max_requests(inputs: PlanInputs, high: int) -> int:
    """The most requests, up to `high`, that one pipeline has room for; 0 if there is none."""

    def is_too_many(count: int) -> bool:
        return not can_hold_model(with_min_requests(inputs, count))

    return bisect_left(range(1, high + 1), True, key=is_too_many)


def find_max_context(inputs: PlanInputs, low: int, high: int) -> int:
    """The longest context from `low` to `high` that one pipeline holds; 0 if there is none."""
    return bisect_max_tokens(
        low, high, lambda tokens: can_hold_model(with_exact_context(inputs, tokens))
    )


def max_context_of_placement(inputs: PlanInputs, placement: Placement, high: int) -> int:
    """The longest context up to `high` that a pipeline holds, if it holds `min_kv_tokens`."""
    return max_context_within(compute_budgets(inputs), inputs, placement, high)


def max_context_within(
    budgets: Mapping[str, Budget],
    inputs: PlanInputs,
    placement: Placement,
    high: int,
    layout: Layout = NO_LAYOUT,
) -> int:
    """Like `max_context_of_placement`, with given budgets and beside a layout."""

    def holds(tokens: int) -> bool:
        sizes = StageSizes(inputs.model, tokens, inputs.settings.min_requests).with_layout(layout)
        return all(sizes.fits(budgets[node], start, end) for node, start, end in placement)

    return bisect_max_tokens(inputs.settings.min_kv_tokens, high, holds)


def growth_limit(inputs: PlanInputs, placement: Placement, limit: int) -> int:
    """Return the tokens up to which a pipeline's context may grow, however much memory is free.
    `limit` is `--context`, or else the model's own context."""
    ram_devices = {offer.id for offer in inputs.offers if offer.kind in SYSTEM_RAM_DEVICES}
    runs_on_llama_cpp = inputs.model.gguf
    if runs_on_llama_cpp and ram_devices & node_ids_of(placement):
        # llama.cpp allocates its whole KV cache up front, here in RAM that other programs need.
        return min(limit, MAX_RAM_CONTEXT)
    return limit


def bisect_max_tokens(low: int, high: int, fits: Callable[[int], bool]) -> int:
    """Return the most tokens in [low, high] for which `fits` is true, or 0 if there are none.

    This is a binary search in steps of a KV block, so `fits` must be monotonic.
    """
    if fits(high):
        return high
    steps = range(low, high, BLOCK_TOKENS)
    count = bisect_left(steps, True, key=lambda tokens: not fits(tokens))
    return steps[count - 1] if count else 0
