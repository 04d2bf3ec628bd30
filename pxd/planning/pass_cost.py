"""Prices a pipeline's prefill passes with the speed model, and foretells the scheduler's chunks.

Only the devices' rated speeds count. Measured ones vary, and a layout must not change with them.
"""

from collections.abc import Sequence
from typing import NamedTuple

from pxd.planning.layout import FULL_BATCH
from pxd.planning.model import Placement
from pxd.planning.problem import FALLBACK_BANDWIDTH, fill_in_speeds
from pxd.planning.result import PlanInputs
from pxd.planning.speed import DeviceSpeed, SpeedModel
from pxd.planning.workload import PROMPT_TOKENS
from pxd.scheduler.chunk_size import CPU_OVERHEAD, MAX_STEP_S, PassCost
from pxd.scheduler.chunked_prefill import LLAMA_CPP_BATCH_TOKENS
from pxd.wire import MAX_CONTEXT

DEPTH = 32_768
"""The position at which attention is priced. Sliding windows are full long before."""
MIN_TOKEN_S = 1e-9


class _StageCost(NamedTuple):
    overhead_s: float
    token_s: float  # of a prompt's first token
    attention_s: float  # what a token at `DEPTH` takes beyond that


def estimate_pass_cost(
    inputs: PlanInputs, placement: Placement, host_layers: Sequence[int]
) -> PassCost:
    """Return the cost of a pass; that of a CPU if `inputs` does not describe the devices.

    `host_layers` says how many layers of each stage have their experts in RAM.
    """
    stages = _price_stages(inputs, placement, host_layers)
    return _combine(stages) if stages else PassCost()


def estimate_batch(inputs: PlanInputs, placement: Placement, host_layers: Sequence[int]) -> int:
    """Return the batch that holds the chunks of an agent's first prompt.

    Where `MAX_STEP_S` limits them, the first few are longer, and lose little by taking two passes.
    """
    stages = _price_stages(inputs, placement, host_layers)
    if not stages:
        return FULL_BATCH
    cost = _combine(stages)
    max_tokens = min(
        (MAX_STEP_S / len(stages) - stage.overhead_s)
        / (stage.token_s + stage.attention_s * PROMPT_TOKENS / 2 / DEPTH)
        for stage in stages
    )
    fastest = cost.fastest_chunk(PROMPT_TOKENS, 0, len(stages))
    chunk = max(min(fastest, max_tokens), cost.min_chunk(0))
    chunk -= chunk % LLAMA_CPP_BATCH_TOKENS  # as the scheduler does
    batch = LLAMA_CPP_BATCH_TOKENS
    while batch < min(chunk, FULL_BATCH):
        batch *= 2
    return batch


def _combine(stages: Sequence[_StageCost]) -> PassCost:
    overhead_s, token_s, attention_s = map(sum, zip(*stages, strict=True))
    doubling_context = DEPTH * token_s / attention_s if attention_s > 0 else MAX_CONTEXT
    return PassCost(overhead_s / token_s, doubling_context)


def _price_stages(
    inputs: PlanInputs, placement: Placement, host_layers: Sequence[int]
) -> list[_StageCost]:
    kinds = {offer.id: offer.kind for offer in inputs.offers}
    speeds = dict(zip(kinds, fill_in_speeds(inputs.offers), strict=False))
    stages = []
    for (device_id, start, end), num_on_host in zip(placement, host_layers, strict=True):
        kind = kinds.get(device_id)
        if kind is None:
            return []
        device = DeviceSpeed(*speeds[device_id], FALLBACK_BANDWIDTH, kind == "metal")
        speed = SpeedModel(inputs.model, [device])
        layers = slice(start, end)
        empty = speed.prefill(0, depth=0)
        empty_s = float(empty.layers[0, layers].sum())
        token_s = float(speed.prefill(1, depth=0).layers[0, layers].sum()) - empty_s
        deep_token_s = float(speed.prefill(1, DEPTH).layers[0, layers].sum()) - empty_s
        if kind == "cpu":
            overhead_s = CPU_OVERHEAD * token_s
        else:
            uploaded_bytes = sum(inputs.model.expert_bytes[layers][:num_on_host])
            overhead_s = empty_s + uploaded_bytes * float(empty.offloaded_byte[0])
        stages.append(_StageCost(overhead_s, max(token_s, MIN_TOKEN_S), deep_token_s - token_s))
    return stages
