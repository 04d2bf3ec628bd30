"""Chooses the context that a model's pipelines are cut for.

It is the one that people asked for; otherwise the model's own, or the longest that fits and
costs little speed. Every pipeline and spare must hold it, so it comes before a second pipeline.
"""

import operator
from bisect import bisect_left
from collections.abc import Callable
from functools import partial

import numpy as np
from msgspec.structs import replace

from pxd.engine.blocks import BLOCK_TOKENS, whole_blocks
from pxd.planning.auto.cutting import best_cuts
from pxd.planning.auto.estimate import Cut, estimate
from pxd.planning.auto.node_orders import few_orders
from pxd.planning.auto.problem import Problem
from pxd.planning.capacity import StageSizes, budgets_of
from pxd.planning.fallbacks import (
    holds_model,
    with_fallbacks,
    with_fewest_cpu_layers,
)
from pxd.planning.fixed_layers import has_fixed
from pxd.planning.model import AGENT_CONTEXT, ModelCost, Placement, PlanSettings
from pxd.planning.result import PlanInputs
from pxd.planning.rough_speed import FastestDevices, Times
from pxd.planning.working_memory import working_bytes

MIN_CONTEXT = 1024
"""Unless people ask for less, a model waits for more memory rather than serve a shorter one."""
BASE_CONTEXT = 32_768
"""So much is planned whatever speed it costs."""
MAX_SPEED_LOSS = 0.1
"""The part of the speed, of prompts and of decoding, that a longer one may cost unasked."""
RAM_KINDS = ("cpu", "metal")
MAX_RAM_CONTEXT = AGENT_CONTEXT
"""llama.cpp holds its whole context from the load on. On these devices that is the owner's RAM, so
a longer one needs `--context`."""


def settings_for(model: ModelCost, requested: int = 0) -> PlanSettings:
    """Settings for exactly the `requested` context or, if that is 0, for the longest that fits."""
    goal = requested or model.context or BASE_CONTEXT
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
        high = min(high, BASE_CONTEXT)
    if inputs.model.gguf and high > max(low, MAX_RAM_CONTEXT):
        gpus = tuple(offer for offer in inputs.offers if offer.kind not in RAM_KINDS)
        high = max_context(replace(inputs, offers=gpus), MAX_RAM_CONTEXT, high) or MAX_RAM_CONTEXT
    if high > low:
        low = _worth_its_speed(eased, low, high) or max_context(eased, low, high) or low
    return with_fewest_cpu_layers(for_tokens(eased, low))


def for_tokens(inputs: PlanInputs, tokens: int) -> PlanInputs:
    """The same inputs for a KV cache of exactly so many positions."""
    settings = replace(inputs.settings, min_kv_tokens=tokens, max_kv_tokens=tokens)
    return replace(inputs, settings=settings)


def max_context(inputs: PlanInputs, low: int, high: int) -> int:
    """The longest context from `low` to `high` that one pipeline holds; 0 if there is none."""
    return longest(low, high, lambda tokens: holds_model(for_tokens(inputs, tokens)))


def context_of_placement(inputs: PlanInputs, placement: Placement, high: int) -> int:
    """The longest context up to `high` that a pipeline holds, if it holds `min_kv_tokens`."""
    model, settings, budgets = inputs.model, inputs.settings, budgets_of(inputs)

    def holds(tokens: int) -> bool:
        sizes = StageSizes(model, tokens)
        return all(sizes.fits(budgets[node], start, end) for node, start, end in placement)

    return longest(settings.min_kv_tokens, high, holds)


def longest(low: int, high: int, holds: Callable[[int], bool]) -> int:
    """The max tokens from `low` to `high`, in steps of a block, for which `holds`; 0 if none."""
    if holds(high):
        return high
    steps = range(low, high, BLOCK_TOKENS)
    count = bisect_left(steps, True, key=lambda tokens: not holds(tokens))
    return steps[count - 1] if count else 0


def slowdown(inputs: PlanInputs, tokens: int, before: int) -> Times | None:
    """How many times longer a token and a prompt take with a context of `tokens` than with one of
    `before`; None unless both fit."""
    times = []
    for context in (tokens, before):
        devices = FastestDevices(eased := with_context(for_tokens(inputs, context)))
        if not holds_model(eased):
            return None
        count = devices.count if has_fixed(eased) else _fewest(devices, context)
        times.append(devices.times(count, context))
    return Times(*(longer / shorter for longer, shorter in zip(*times, strict=True)))


def _worth_its_speed(inputs: PlanInputs, low: int, high: int) -> int:
    """Rule 7: context is not bought with speed unasked. The longest one up to `high` that costs
    less than `MAX_SPEED_LOSS` against `BASE_CONTEXT`, or against `low` if that is more.

    0 if only memory decides: within that context, and where `--layers` has placed the layers.
    """
    base = max(low, BASE_CONTEXT)
    if high <= base or has_fixed(inputs) or not holds_model(for_tokens(inputs, base)):
        return 0
    devices = FastestDevices(inputs)
    fewest = _fewest(devices, base)
    limits = [seconds / (1 - MAX_SPEED_LOSS) for seconds in devices.times(fewest, base)]

    def is_fast(count: int, tokens: int) -> bool:
        return all(map(operator.lt, devices.times(count, tokens), limits))

    best = base
    for count in range(fewest, devices.count + 1):
        if best == high or not (fast := longest(best, high, partial(is_fast, count))):
            break
        best = max_context(devices.only(count), best, fast) or best
    return best


def without_slow_stages(problem: Problem, cut: Cut) -> Cut:
    """The other half of rule 7. Nor does a slower device join a pipeline only to add KV cache for
    more requests, if that has `BASE_CONTEXT` without it, and loses `MAX_SPEED_LOSS` with it."""
    if len(cut.order) == 1 or problem.sizes.min_kv_tokens < BASE_CONTEXT:
        return cut
    rows = [problem.kinds[node] for node in cut.order]
    decode, prefill = (sums[rows, -1] for sums, _ in (problem.decode(1), problem.prefill))
    slower, kept = np.maximum(decode / decode.min(), prefill / prefill.min()), 1 - MAX_SPEED_LOSS
    if slower.max() * kept < 1:
        return cut
    others = [node for node in cut.order if node != cut.order[int(slower.argmax())]]
    [shorter] = best_cuts(problem, [few_orders(problem, others)])
    if shorter is None:
        return cut
    shorter = without_slow_stages(problem, shorter)
    now, then = estimate(problem, cut), estimate(problem, shorter)
    is_faster = min(then.token_s / now.token_s, then.ttft_s / now.ttft_s) <= kept
    return shorter if is_faster else cut


def _fewest(devices: FastestDevices, tokens: int) -> int:
    """How many of the fastest devices hold a context that all of them together hold."""

    def hold(count: int) -> bool:
        return holds_model(for_tokens(devices.only(count), tokens))

    # Few are usually enough, and are checked far sooner than many.
    limit = next((n for n in (1, 2, 4, 8, 16) if n < devices.count and hold(n)), devices.count)
    return bisect_left(range(limit), True, lo=1, key=hold)
