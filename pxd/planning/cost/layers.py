"""Determines the type of each layer of a model."""

from collections.abc import Set
from itertools import cycle, islice

from pxd.planning.cost.attention import MIXERS
from pxd.planning.cost.fields import MAX_LAYERS, ConfigFields

_LETTERS = {"M": "mamba", "*": "attention", "-": "mlp", "E": "moe"}


def layer_kinds(fields: ConfigFields, layers: int) -> list[tuple[str, str]]:
    """For each layer a key of `attention.MIXERS`, and a kind for `ffn.feed_forward`.

    Raises ValueError.
    """
    names, pattern = fields.names("layer_types"), fields.raw("hybrid_override_pattern")
    if isinstance(pattern, str):
        names = tuple(_LETTERS.get(letter, letter) for letter in pattern)
    if {"mlp", "moe"} & set(names) or isinstance(pattern, str):
        # Nemotron-H's layers are either a mixer or a feed-forward network.
        if len(names) != layers or set(names) - set(_LETTERS.values()):
            raise ValueError("config.json says a hybrid_override_pattern unlike its layers")
        return [(name, {"mlp": "dense", "moe": "experts"}.get(name, "none")) for name in names]
    unknown = next((name for name in names if name not in MIXERS), None)
    if unknown is not None:
        raise ValueError(f"config.json says layer_types with {unknown[:40]!r}, an unknown one")
    mixers = list(islice(cycle(names), layers)) or _mixers(fields, layers)
    if not fields.flag("ffn", True):
        return [(mixer, "none") for mixer in mixers]
    experts = _expert_layers(fields, layers)
    return [(mixer, "experts" if at in experts else "dense") for at, mixer in enumerate(mixers)]


def _mixers(fields: ConfigFields, layers: int) -> list[str]:
    """What mixes positions in each layer, where `layer_types` does not say so."""
    same = fields.raw("mixer")
    if same in ("mamba", "hybrid", "rwkv"):
        return [same] * layers
    everywhere = range(layers)
    kimi = ConfigFields(fields.mapping("linear_attn_config")).indices("full_attn_layers")
    full: Set[int]
    if kimi is not None:
        others, full = "linear_attention", {layer - 1 for layer in kimi}
    elif (listed := fields.indices("attn_layer_indices")) is not None:
        others, full = "conv" if fields.maybe("conv_L_cache") else "mamba", listed
    elif fields.maybe("attn_layer_period"):
        others, full = "mamba", _periodic(fields, "attn_layer", layers)
    elif interval := fields.maybe("full_attention_interval"):
        others, full = "linear_attention", set(everywhere[interval - 1 :: interval])
    else:
        others, full = "sliding_attention", set(everywhere) - _windowed(fields, layers)
    return ["full_attention" if layer in full else others for layer in everywhere]


def _periodic(fields: ConfigFields, name: str, layers: int) -> set[int]:
    period, offset = fields.count(f"{name}_period"), fields.maybe(f"{name}_offset") or 0
    return {layer for layer in range(layers) if layer % period == offset}


def _windowed(fields: ConfigFields, layers: int) -> set[int]:
    """Layers whose attention sees the last positions only."""
    everywhere = range(layers)
    # Qwen's configurations name a window even where it is off, which is also the default.
    by_switch = fields.maybe("max_window_layers") is not None
    if not fields.maybe("sliding_window") or not fields.flag("use_sliding_window", not by_switch):
        return set()
    pattern = fields.raw("sliding_window_pattern")
    if isinstance(pattern, str) and 0 < len(pattern) <= MAX_LAYERS:
        return {layer for layer in everywhere if pattern[layer % len(pattern)] == "L"}
    period = fields.maybe("sliding_window_pattern")
    if period:
        return {layer for layer in everywhere if (layer + 1) % period}
    first = fields.maybe("max_window_layers") or 0
    return {layer for layer in everywhere if layer >= first}


def _expert_layers(fields: ConfigFields, layers: int) -> set[int]:
    """Layers with experts; the others of the model are dense."""
    # One expert is no choice: some configurations write dense models like that.
    if (fields.maybe("num_experts") or 0) <= 1:
        return set()
    everywhere = range(layers)
    kinds = fields.names("mlp_layer_types")
    if kinds:
        return {layer for layer, kind in enumerate(kinds) if kind == "sparse"}
    listed = fields.indices("moe_layers")
    if listed is not None:
        return set(listed)
    if isinstance(fields.raw("moe_layer_freq"), list):
        return {layer for layer in everywhere if fields.at(layer).maybe("moe_layer_freq")}
    if fields.maybe("expert_layer_period"):
        return _periodic(fields, "expert_layer", layers)
    step, frequency = fields.count("decoder_sparse_step", 1), fields.count("moe_layer_freq", 1)
    dense = fields.indices("mlp_only_layers") or frozenset()
    first = fields.maybe("first_k_dense_replace") or 0
    return {
        layer
        for layer in everywhere
        if layer >= first
        and layer not in dense
        and (layer + 1) % step == 0
        and layer % frequency == 0
    }
