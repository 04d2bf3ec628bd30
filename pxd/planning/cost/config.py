"""Estimates a model's memory and compute roughly, from its config.json alone.

One formula serves all families: a layer has attention or a recurrent block, and a gated MLP or
experts. For a model on disk, its tensors give weights and FLOPs (`tensors.refine_with_tensors`),
and the executor's dry run gives the KV cache.
"""

from collections.abc import Mapping
from itertools import cycle, islice
from typing import Any, NamedTuple

import msgspec

from pxd.planning.cost.fields import MAX_POSITIONS, ConfigFields
from pxd.planning.cost.formats import QuantizationScheme
from pxd.planning.cost.weights import LayerWeights, check_size_limits, with_weights
from pxd.planning.model import Experts, ModelCost, Sharding
from pxd.scheduler.blocks import MAX_STATE_WINDOW

RECURRENT_MATRICES = 6
RECURRENT_STATE_BYTES = 1024
"""Estimates for a block such as Mamba: its square matrices, and state bytes per hidden value."""
_NEMOTRON_LAYER_TYPES = {"M": "mamba", "*": "attention", "-": "mlp", "E": "moe"}
"""Nemotron-H's layers have either a block that mixes positions or an MLP."""


class _Mixer(NamedTuple):
    """A layer's attention or recurrent block. `flops` are per token and attended position."""

    parameters: int = 0
    kv_values_per_token: int = 0
    state_bytes: int = 0
    flops: int = 0
    window: int = 0


def cost_from_config(config: Mapping[str, Any]) -> ModelCost:
    """Return the cost of the model that a Hugging Face config.json describes. It is within a tenth
    for current families, and errs upwards for some older ones.

    Raises ValueError, in one line that names the field.
    """
    fields = ConfigFields(config)
    formats = QuantizationScheme(fields)
    num_layers = fields.positive_int("num_hidden_layers")
    hidden = fields.positive_int("hidden_size")
    embedding_parameters = fields.positive_int("vocab_size") * hidden
    context = fields.optional_int("max_position_embeddings") or 0
    layer_types = _layer_types(fields, num_layers)
    # Whether each layer is either a mixer or an MLP, as in Nemotron-H and Mamba, rather than both.
    has_one_block = (
        not {"mlp", "moe"}.isdisjoint(layer_types) or fields.get("num_attention_heads") is None
    )
    mixers = []
    weights = []
    experts = []
    for index, layer_type in enumerate(layer_types):
        layer = fields.for_layer(index)
        mixer = _estimate_mixer(layer, layer_type)
        mixers.append(mixer)
        has_mlp = layer_type in ("mlp", "moe") or not has_one_block
        dense, routed = _count_mlp_parameters(layer, layer_type, index) if has_mlp else (0, 0)
        weights.append(_size_layer_weights(formats, mixer.parameters + dense, routed))
        experts.append(_read_expert_counts(layer) if routed else None)
    cost = ModelCost(
        layer_bytes=(),
        embedding_bytes=formats.embeddings.num_bytes(embedding_parameters),
        lm_head_bytes=formats.embeddings.num_bytes(embedding_parameters),
        tied=fields.get_bool("tie_word_embeddings", default=True),
        kv_bytes_per_token=tuple(
            mixer.kv_values_per_token * fields.element_bytes for mixer in mixers
        ),
        splits=tuple(range(1, num_layers)),
        attention_flops=tuple(mixer.flops for mixer in mixers),
        # A window as long as the context is no window.
        windows=tuple(
            mixer.window if mixer.window < (context or MAX_POSITIONS) else 0 for mixer in mixers
        ),
        state_bytes=tuple(mixer.state_bytes for mixer in mixers),
        experts=tuple(experts),
        lm_head_flops=2 * embedding_parameters,
        hidden_size=hidden,
        activation_bytes=fields.element_bytes,
        context=context,
        sharding=_assumed_sharding(fields.for_layer(0)),
    )
    return check_size_limits(with_weights(cost, weights, formats))


def with_windows_as_state(cost: ModelCost) -> ModelCost:
    """Count short sliding windows as the executors keep them: as state of a fixed size."""
    if not cost.windows:
        return cost
    states = cost.state_bytes or (0,) * cost.layers
    kv_bytes = []
    state_bytes = []
    for kv, state, window in zip(cost.kv_bytes_per_token, states, cost.windows, strict=True):
        if 0 < window <= MAX_STATE_WINDOW:
            kv_bytes.append(0)
            state_bytes.append(state + kv * window)
        else:
            kv_bytes.append(kv)
            state_bytes.append(state)
    return msgspec.structs.replace(
        cost, kv_bytes_per_token=tuple(kv_bytes), state_bytes=tuple(state_bytes)
    )


def _layer_types(fields: ConfigFields, layers: int) -> list[str]:
    """Return each layer's type, from `layer_types` or from a pattern in the config."""
    names = fields.get_strings("layer_types")
    letters = fields.get("hybrid_override_pattern")
    if isinstance(letters, str):
        names = tuple(_NEMOTRON_LAYER_TYPES.get(letter, "attention") for letter in letters[:layers])
    if names:
        return list(islice(cycle(names), layers))
    # Qwen's configurations name a window even where it is off, which is also the default.
    uses_sliding_window = fields.get_bool(
        "use_sliding_window", fields.get("max_window_layers") is None
    )
    if period := fields.optional_int("full_attention_interval"):
        default_type = "linear_attention"
    elif uses_sliding_window and fields.optional_int("sliding_window"):
        default_type = "sliding_attention"
        period = fields.optional_int("sliding_window_pattern")
    else:
        default_type = "mamba" if fields.get("num_attention_heads") is None else "attention"
    # Every `period`-th layer has full attention.
    return [
        "attention" if period and (n + 1) % period == 0 else default_type for n in range(layers)
    ]


def _estimate_mixer(fields: ConfigFields, layer_type: str) -> _Mixer:
    hidden = fields.positive_int("hidden_size")
    if layer_type in ("mlp", "moe"):
        return _Mixer()
    if layer_type in ("linear_attention", "mamba", "conv", "recurrent"):
        return _Mixer(RECURRENT_MATRICES * hidden**2, state_bytes=RECURRENT_STATE_BYTES * hidden)
    heads = fields.positive_int("num_attention_heads")
    if latent := fields.optional_int("kv_lora_rank"):
        # Latent attention (MLA) caches one compressed vector and the rotary part of the key.
        head_dim = fields.positive_int("v_head_dim")
        kv = latent + fields.positive_int("qk_rope_head_dim")
    else:
        head_dim = fields.positive_int("head_dim", max(1, hidden // heads))
        kv = 2 * fields.positive_int("num_key_value_heads", heads) * head_dim
    has_window = layer_type in ("sliding_attention", "chunked_attention")
    return _Mixer(
        # The query and output projections, plus those of keys and values.
        parameters=hidden * (2 * heads * head_dim + kv),
        kv_values_per_token=kv,
        # A multiply-add each for the score and for the weighted value.
        flops=4 * heads * head_dim,
        window=fields.positive_int("sliding_window") if has_window else 0,
    )


def _count_mlp_parameters(
    fields: ConfigFields, layer_type: str, layer_index: int
) -> tuple[int, int]:
    """Return the parameters that every token uses, and those of all routed experts."""
    hidden = fields.positive_int("hidden_size")
    num_experts = fields.optional_int("num_experts") or 0
    activation = fields.get("hidden_act")
    is_gated = not (isinstance(activation, str) and activation.startswith(("relu", "gelu_new")))
    # The up and down projections, and the gate if there is one.
    parameters_per_neuron = (3 if is_gated else 2) * hidden
    width = fields.optional_int("intermediate_size") or 4 * hidden
    # Some configs describe a dense model as having one expert.
    is_dense = num_experts <= 1 or layer_index < (fields.optional_int("first_k_dense_replace") or 0)
    if layer_type == "mlp" or is_dense:
        return parameters_per_neuron * width, 0
    moe_interval = fields.positive_int("decoder_sparse_step", 1)
    if (layer_index + 1) % moe_interval != 0:
        return parameters_per_neuron * width, 0

    expert_width = fields.optional_int("moe_intermediate_size") or width
    shared_width = fields.optional_int("shared_expert_intermediate_size")
    if not shared_width:
        shared_width = expert_width * (fields.optional_int("n_shared_experts") or 0)
    return parameters_per_neuron * shared_width, parameters_per_neuron * expert_width * num_experts


def _read_expert_counts(fields: ConfigFields) -> Experts:
    """Return a layer's expert counts. `with_weights` fills in their size later."""
    total = fields.positive_int("num_experts")
    active = fields.positive_int("num_experts_per_tok")
    if active > total:
        raise ValueError("config.json says more num_experts_per_tok than num_experts")
    return Experts(total, active, 0)


def _size_layer_weights(formats: QuantizationScheme, dense: int, routed: int) -> LayerWeights:
    """Size a layer with so many `dense` parameters, and so many in its `routed` experts."""
    plain = dense if formats.only_experts else 0
    quantized = dense + routed - plain
    return LayerWeights(
        size=formats.unquantized.num_bytes(plain) + formats.default.num_bytes(quantized),
        parameters=dense + routed,
        quantized=quantized if formats.default != formats.unquantized else 0,
        expert_size=formats.default.num_bytes(routed),
        expert_parameters=routed,
    )


def _assumed_sharding(fields: ConfigFields) -> Sharding:
    """Infer the sharding from the head counts. Only an executor knows if it shards the family."""
    heads = fields.optional_int("num_attention_heads") or 1
    is_latent = bool(fields.optional_int("kv_lora_rank"))
    kv_heads = 1 if is_latent else fields.optional_int("num_key_value_heads") or heads
    return Sharding(units=heads, kv_heads=kv_heads)
