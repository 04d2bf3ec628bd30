"""Estimates a model's memory and compute from its config, using exact tensor sizes if known.

Layers are taken one by one: attention over all positions, over a window or over a compressed
latent, states of fixed size in its place, dense networks and experts in any order.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from pxd.engine.blocks import MAX_STATE_WINDOW
from pxd.planning.cost.attention import MIXERS, Mixer
from pxd.planning.cost.ffn import FeedForward, feed_forward
from pxd.planning.cost.fields import MAX_POSITIONS, ConfigFields
from pxd.planning.cost.formats import WeightSizes, quant_speedup
from pxd.planning.cost.layers import layer_kinds
from pxd.planning.cost.tensors import sort_tensors
from pxd.planning.model import Experts, ModelCost, Sharding

MAX_TOTAL = 1 << 60


class _Weights(msgspec.Struct, frozen=True):
    """Of one layer: its bytes, those of one of its experts, those that it takes unquantised
    (`plain`), and those that it has `packed` by PyTorch; how many weights are active per token, and
    the `bits` of these, without scales."""

    size: int
    expert: int
    plain: int
    packed: int
    active: int
    bits: float


def cost_from_config(
    config: Mapping[str, Any], tensors: Mapping[str, int] | None = None
) -> ModelCost:
    """The cost of the model that a Hugging Face config.json describes.

    `tensors` are the bytes of each tensor, by name: with them the sizes of layers, experts and
    ends are exact, and formulas serve for speed alone. KV caches are taken to be kept in the
    model's own dtype. Raises ValueError, in one line that names the field.
    """
    fields = ConfigFields(config)
    formats = WeightSizes(fields)
    count, hidden = fields.count("num_hidden_layers"), fields.count("hidden_size")
    vocabulary = fields.count("vocab_size")
    own_inputs = count * (fields.maybe("hidden_size_per_layer_input") or 0)
    own_inputs *= fields.count("vocab_size_per_layer_input", vocabulary) + hidden
    mixers, networks, weights = [], [], []
    for index, (mixer, network) in enumerate(layer_kinds(fields, count)):
        mixers.append(MIXERS[mixer](fields.at(index)))
        networks.append(feed_forward(fields.at(index), network))
        weights.append(_weights(formats, index, mixers[-1], networks[-1]))
    element_bits = sum(layer.bits for layer in weights) / sum(layer.active for layer in weights)
    stored = max(1, sum(layer.size for layer in weights))
    context = fields.maybe("max_position_embeddings") or 0
    cost = ModelCost(
        layer_bytes=tuple(layer.size for layer in weights),
        embedding_bytes=formats.of(None, "embed_tokens").size(vocabulary * hidden + own_inputs),
        lm_head_bytes=formats.of(None, "lm_head").size(vocabulary * hidden),
        tied=fields.flag("tie_word_embeddings"),
        kv_bytes_per_token=tuple(mixer.kv * fields.element_bytes for mixer in mixers),
        splits=tuple(range(1, count)),
        layer_flops=tuple(2 * layer.active for layer in weights),
        attention_flops=tuple(mixer.flops for mixer in mixers),
        # A window as long as the context is no window.
        windows=tuple(m.window if m.window < (context or MAX_POSITIONS) else 0 for m in mixers),
        state_bytes=tuple(mixer.state for mixer in mixers),
        experts=tuple(
            Experts(network.total, network.active, layer.expert) if network.total else None
            for network, layer in zip(networks, weights, strict=True)
        ),
        lm_head_flops=2 * vocabulary * hidden,
        compute_scale=quant_speedup(element_bits / 8),
        hidden_size=hidden,
        activation_bytes=fields.element_bytes,
        context=context,
        expansion=max(1.0, sum(layer.plain for layer in weights) / stored),
        packed_expansion=max(1.0, sum(layer.packed for layer in weights) / stored),
        float8=formats.float8,
        packs_only_on_cpus=formats.only_on_cpus,
        shardings=(("", _assumed_sharding(mixers)),),
    )
    return within_bounds(_measured(cost, tensors) if tensors else cost)


def _assumed_sharding(mixers: Sequence[Mixer]) -> Sharding:
    """By its heads alone. Only an executor knows whether it shards the family."""
    units = math.gcd(*(mixer.heads for mixer in mixers))
    if not 2 <= units <= 1024:
        return Sharding(refusal="it has no KV heads to share out")
    return Sharding(units=units, replicated_kv=any(mixer.latent for mixer in mixers))


def with_windows_as_state(cost: ModelCost) -> ModelCost:
    """Count short sliding windows as the executors keep them: as state of a fixed size."""
    if not cost.windows:
        return cost
    states = cost.state_bytes or (0,) * cost.layers
    layers = zip(cost.kv_bytes_per_token, states, cost.windows, strict=True)
    kv, state = zip(
        *(
            (0, state + kv * window) if 0 < window <= MAX_STATE_WINDOW else (kv, state)
            for kv, state, window in layers
        ),
        strict=True,
    )
    return msgspec.structs.replace(cost, kv_bytes_per_token=kv, state_bytes=state)


def within_bounds(cost: ModelCost) -> ModelCost:
    """The same cost. Raises ValueError where no machine could ever hold or compute it."""
    sizes = (*cost.layer_bytes, cost.embedding_bytes, cost.lm_head_bytes, *cost.state_bytes)
    flops = (*cost.layer_flops, *cost.attention_flops, cost.lm_head_flops)
    if sum(sizes) > MAX_TOTAL or sum(flops) > MAX_TOTAL:
        raise ValueError("the configuration describes a model of more than 2^60 bytes or FLOPs")
    return cost


def _weights(formats: WeightSizes, layer: int, mixer: Mixer, network: FeedForward) -> _Weights:
    size = expert = plain = packed = active = 0
    bits = 0.0
    for name, elements in (*mixer.matrices.items(), *network.matrices.items()):
        found = formats.of(layer, name)
        size += found.size(elements)
        plain += formats.plain.size(elements)
        packed += formats.packed(found).size(elements)
        active += elements
        bits += elements * found.bits
    for name, elements in network.expert.items():
        found = formats.of(layer, name)
        expert += found.size(elements)
        plain += network.total * formats.plain.size(elements)
        active += network.active * elements
        bits += network.active * elements * found.bits
        packed += network.total * formats.packed(found).size(elements)
    return _Weights(size + network.total * expert, expert, plain, packed, active, bits)


def _measured(cost: ModelCost, tensors: Mapping[str, int]) -> ModelCost:
    """The same model with the sizes of its real tensors."""
    sizes = sort_tensors(tensors, cost.layers)
    experts = tuple(
        Experts(one.total, one.active, size // one.total) if one and size else one
        for one, size in zip(cost.experts, sizes.experts, strict=True)
    )
    return msgspec.structs.replace(
        cost,
        layer_bytes=sizes.layers,
        embedding_bytes=sizes.embedding,
        lm_head_bytes=sizes.lm_head,
        tied=sizes.tied,
        experts=experts,
    )
