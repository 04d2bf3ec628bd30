"""Estimates a model's memory and compute roughly, from its config.json alone.

One formula serves all families: a layer has attention or a recurrent block, and a gated MLP or
experts. For a model on disk, its tensors give weights and FLOPs (`tensors.with_tensors`), and the
executor's dry run gives the KV cache.
"""

from collections.abc import Mapping
from itertools import cycle, islice
from typing import Any, NamedTuple

import msgspec

from pxd.planning.cost.fields import MAX_POSITIONS, ConfigFields
from pxd.planning.cost.formats import WeightSizes
from pxd.planning.cost.weights import LayerWeights, with_weights, within_bounds
from pxd.planning.model import Experts, ModelCost, Sharding
from pxd.scheduler.blocks import MAX_STATE_WINDOW

RECURRENT_MATRICES = 6
RECURRENT_STATE_BYTES = 1024
"""Estimates for a block such as Mamba: its square matrices, and state bytes per hidden value."""
_LETTERS = {"M": "mamba", "*": "attention", "-": "mlp", "E": "moe"}
"""Nemotron-H's layers have either a block that mixes positions or an MLP."""


class _Mixer(NamedTuple):
    """A layer's attention or recurrent block.

    `kv` counts the cached values per token, `state` is in bytes, and `flops` are per token and
    attended position.
    """

    parameters: int = 0
    kv: int = 0
    state: int = 0
    flops: int = 0
    window: int = 0


def cost_from_config(config: Mapping[str, Any]) -> ModelCost:
    """Return the cost of the model that a Hugging Face config.json describes. It is within a tenth
    for current families, and errs upwards for some older ones.

    Raises ValueError, in one line that names the field.
    """
    fields = ConfigFields(config)
    formats = WeightSizes(fields)
    num_layers = fields.count("num_hidden_layers")
    hidden = fields.count("hidden_size")
    embedding_parameters = fields.count("vocab_size") * hidden
    context = fields.maybe("max_position_embeddings") or 0
    kinds = _layer_types(fields, num_layers)
    # Whether each layer is either a mixer or an MLP, as in Nemotron-H and Mamba, rather than both.
    has_one_block = (
        not {"mlp", "moe"}.isdisjoint(kinds) or fields.raw("num_attention_heads") is None
    )
    mixers = []
    weights = []
    experts = []
    for index, kind in enumerate(kinds):
        layer = fields.at(index)
        mixer = _mixer(layer, kind)
        mixers.append(mixer)
        has_mlp = kind in ("mlp", "moe") or not has_one_block
        dense, routed = _mlp(layer, kind) if has_mlp else (0, 0)
        weights.append(_weights(formats, mixer.parameters + dense, routed))
        experts.append(_experts(layer) if routed else None)
    cost = ModelCost(
        layer_bytes=(),
        embedding_bytes=formats.ends.size(embedding_parameters),
        lm_head_bytes=formats.ends.size(embedding_parameters),
        tied=fields.flag("tie_word_embeddings", default=True),
        kv_bytes_per_token=tuple(mixer.kv * fields.element_bytes for mixer in mixers),
        splits=tuple(range(1, num_layers)),
        attention_flops=tuple(mixer.flops for mixer in mixers),
        # A window as long as the context is no window.
        windows=tuple(
            mixer.window if mixer.window < (context or MAX_POSITIONS) else 0 for mixer in mixers
        ),
        state_bytes=tuple(mixer.state for mixer in mixers),
        experts=tuple(experts),
        lm_head_flops=2 * embedding_parameters,
        hidden_size=hidden,
        activation_bytes=fields.element_bytes,
        context=context,
        # "" stands for any executor.
        shardings=(("", _assumed_sharding(fields.at(0))),),
    )
    return within_bounds(with_weights(cost, weights, formats))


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
    names = fields.names("layer_types")
    letters = fields.raw("hybrid_override_pattern")
    if isinstance(letters, str):
        names = tuple(_LETTERS.get(letter, "attention") for letter in letters[:layers])
    if names:
        return list(islice(cycle(names), layers))
    # Qwen's configurations name a window even where it is off, which is also the default.
    slides = fields.flag("use_sliding_window", fields.raw("max_window_layers") is None)
    if period := fields.maybe("full_attention_interval"):
        other = "linear_attention"
    elif slides and fields.maybe("sliding_window"):
        other = "sliding_attention"
        period = fields.maybe("sliding_window_pattern")
    else:
        other = "mamba" if fields.raw("num_attention_heads") is None else "attention"
    # Every `period`-th layer has full attention.
    return ["attention" if period and (n + 1) % period == 0 else other for n in range(layers)]


def _mixer(fields: ConfigFields, kind: str) -> _Mixer:
    hidden = fields.count("hidden_size")
    if kind in ("mlp", "moe"):
        return _Mixer()
    if kind in ("linear_attention", "mamba", "conv", "recurrent"):
        return _Mixer(RECURRENT_MATRICES * hidden**2, state=RECURRENT_STATE_BYTES * hidden)
    heads = fields.count("num_attention_heads")
    if latent := fields.maybe("kv_lora_rank"):
        # Latent attention (MLA) caches one compressed vector and the rotary part of the key.
        head_dim = fields.count("v_head_dim")
        kv = latent + fields.count("qk_rope_head_dim")
    else:
        head_dim = fields.count("head_dim", max(1, hidden // heads))
        kv = 2 * fields.count("num_key_value_heads", heads) * head_dim
    has_window = kind in ("sliding_attention", "chunked_attention")
    return _Mixer(
        # The query and output projections, plus those of keys and values.
        parameters=hidden * (2 * heads * head_dim + kv),
        kv=kv,
        # A multiply-add each for the score and for the weighted value.
        flops=4 * heads * head_dim,
        window=fields.count("sliding_window") if has_window else 0,
    )


def _mlp(fields: ConfigFields, kind: str) -> tuple[int, int]:
    """Return the parameters that every token uses, and those of all routed experts."""
    hidden = fields.count("hidden_size")
    num_experts = fields.maybe("num_experts") or 0
    is_gated = not str(fields.raw("hidden_act")).startswith(("relu", "gelu_new"))
    # The up and down projections, and the gate if there is one.
    per_width = (3 if is_gated else 2) * hidden
    width = fields.maybe("intermediate_size") or 4 * hidden
    # One expert is no choice: some configurations write dense models like that.
    is_dense = num_experts <= 1 or fields.layer < (fields.maybe("first_k_dense_replace") or 0)
    if kind == "mlp" or is_dense or (fields.layer + 1) % fields.count("decoder_sparse_step", 1):
        return per_width * width, 0
    width = fields.maybe("moe_intermediate_size") or width
    shared = fields.maybe("shared_expert_intermediate_size")
    shared = shared or width * (fields.maybe("n_shared_experts") or 0)
    return per_width * shared, per_width * width * num_experts


def _experts(fields: ConfigFields) -> Experts:
    """Return a layer's expert counts. `with_weights` fills in their size later."""
    total = fields.count("num_experts")
    active = fields.count("num_experts_per_tok")
    if active > total:
        raise ValueError("config.json says more num_experts_per_tok than num_experts")
    return Experts(total, active, 0)


def _weights(formats: WeightSizes, dense: int, routed: int) -> LayerWeights:
    """Size a layer with so many `dense` parameters, and so many in its `routed` experts."""
    plain = dense if formats.only_experts else 0
    quantized = dense + routed - plain
    return LayerWeights(
        size=formats.plain.size(plain) + formats.default.size(quantized),
        parameters=dense + routed,
        quantized=quantized if formats.default != formats.plain else 0,
        expert_size=formats.default.size(routed),
        expert_parameters=routed,
    )


def _assumed_sharding(fields: ConfigFields) -> Sharding:
    """Infer the sharding from the head counts. Only an executor knows if it shards the family."""
    heads = fields.maybe("num_attention_heads") or 0
    is_latent = bool(fields.maybe("kv_lora_rank"))
    units = heads if is_latent else fields.maybe("num_key_value_heads") or heads
    if not 2 <= units <= 1024:
        return Sharding(refusal="it has no KV heads to shard")
    return Sharding(units=units, replicated_kv=is_latent)
