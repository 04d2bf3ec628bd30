"""Estimates the cost of a layer's feed-forward network, dense or mixture-of-experts."""

import msgspec

from pxd.planning.cost.attention import Matrices, borrows_cache
from pxd.planning.cost.fields import ConfigFields


class FeedForward(msgspec.Struct, frozen=True, kw_only=True):
    """Every token uses `matrices`, and `active` of the `total` experts, each of size `expert`."""

    matrices: Matrices = {}
    expert: Matrices = {}
    total: int = 0
    active: int = 0


def feed_forward(fields: ConfigFields, kind: str) -> FeedForward:
    """Of a layer whose network is "dense", has "experts", or is not there ("none")."""
    if kind == "none":
        return FeedForward()
    return _mixture(fields) if kind == "experts" else FeedForward(matrices=_dense(fields))


def _dense(fields: ConfigFields) -> Matrices:
    width = fields.maybe("intermediate_size_mlp") or _width(fields)
    if borrows_cache(fields) and fields.flag("use_double_wide_mlp"):
        width *= 2
    # Gemma's way for an embedding of the token's own to enter every layer.
    own = 2 * fields.count("hidden_size") * (fields.maybe("hidden_size_per_layer_input") or 0)
    return {**_matrices(fields, "mlp", width), "per_layer_input": own}


def _mixture(fields: ConfigFields) -> FeedForward:
    """Routed experts, the router, and the experts that all tokens share."""
    total, active = fields.count("num_experts"), fields.count("num_experts_per_tok")
    if active > total:
        raise ValueError("config.json says more num_experts_per_tok than num_experts")
    width = fields.maybe("moe_intermediate_size") or _width(fields)
    shared = fields.maybe("shared_expert_intermediate_size")
    if shared is None:
        shared = (fields.maybe("n_shared_experts") or 0) * width
    matrices = {
        "mlp.gate": fields.count("hidden_size") * total,
        **_matrices(fields, "mlp.shared_experts", shared),
    }
    if fields.flag("enable_moe_block"):  # Gemma 4 has a dense network beside the experts
        matrices |= _dense(fields)
    expert = _matrices(fields, "mlp.experts", width)
    return FeedForward(matrices=matrices, expert=expert, total=total, active=active)


def _matrices(fields: ConfigFields, path: str, width: int) -> Matrices:
    gated = fields.count("mlp_matrices", 3) == 3
    names = ("gate_proj", "up_proj", "down_proj") if gated else ("up_proj", "down_proj")
    return dict.fromkeys((f"{path}.{name}" for name in names), fields.count("hidden_size") * width)


def _width(fields: ConfigFields) -> int:
    plain = fields.count("mlp_matrices", 3) == 2
    usual = 4 * fields.count("hidden_size") if plain else None
    width = fields.count("intermediate_size", usual) // fields.count("intermediate_parts", 1)
    if not fields.flag("block_auto_adjust_ff_dim"):
        return width
    # LFM2 states the width that its network would have without a gate.
    multiplier = fields.raw("block_ffn_dim_multiplier")
    if not isinstance(multiplier, int | float) or not 0 < multiplier <= 64:
        multiplier = 1.0
    multiple = fields.count("block_multiple_of", 256)
    return -(-int(int(2 * width / 3) * multiplier) // multiple) * multiple
