"""Describes a model for planning, with the sizes that it has on SGLang, which is not imported.

Sizes follow from transformers' configuration. A layer has either KV for each token, or state of a
fixed size: that of linear attention, or the ring of a sliding window.
"""

import math
import re
from pathlib import Path
from typing import Any

import msgspec
import torch

from pxd.backends.sglang.architectures import read_config
from pxd.backends.sglang.images import get_supported_vision
from pxd.backends.sglang.required_release import check_version
from pxd.backends.sglang.runtime import SPARE_STATES
from pxd.backends.torch import skeleton
from pxd.backends.torch.repack import pop_quantization
from pxd.executors.protocol import ModelDescription, ModelRefused
from pxd.model_options import DEFAULT_VARIANT, ModelVariant
from pxd.models.describe import ModelFiles
from pxd.models.families.table import family_of
from pxd.models.formats.quant_config import QuantConfig
from pxd.planning.model import Sharding
from pxd.units import cdiv
from pxd.worker.loading.model_files import build_description, find_context_length, open_files

MAX_GPUS = 8
"""The limit of `--tp`."""
MXFP4_TILE = 256
"""SGLang pads both sides of MXFP4 experts to a multiple of this, or of a part of it."""

_MLP_WIDTHS = ("intermediate_size", "moe_intermediate_size", "shared_expert_intermediate_size")
_REPLICATED = re.compile(r"layers\.(?P<layer>\d+)\..*(norm|\.gate\.|router|_a_proj)")
"""Norms, routers, and the projections to latents."""
_KV_PROJECTION = re.compile(r"layers\.(?P<layer>\d+)\.self_attn\.[kv]_proj")


def describe(path: Path, variant: ModelVariant = DEFAULT_VARIANT) -> ModelDescription:
    """Describe the model in `path`, whose weights may still be missing.

    Raises `ExecutorError` if pxd does not run it on SGLang.
    """
    check_version()
    model_files = open_files(path, variant)
    # These two are called only to raise for unsupported models.
    read_config(path, model_files, variant)
    get_supported_vision(path, model_files, variant)
    return describe_supported_model(path, model_files)


def describe_supported_model(path: Path, model_files: ModelFiles) -> ModelDescription:
    """Describe a model that `read_config` has accepted.

    Raises `ExecutorError` if transformers, the reference for validation, cannot read the model.
    """
    config = skeleton.read_config(path)
    quantization = pop_quantization(config)
    text_config = config.get_text_config()
    itemsize = getattr(torch, model_files.dtype).itemsize
    caches = [_size_cache(text_config, layer, itemsize) for layer in range(model_files.layers)]
    description = build_description(
        model_files,
        hidden_size=text_config.hidden_size,
        context=model_files.context or find_context_length(text_config),
        kv_bytes_per_token=tuple(token_bytes for token_bytes, _ in caches),
        state_bytes=tuple(state_bytes for _, state_bytes in caches),
        splits=tuple(range(1, model_files.layers)),
    )
    padding_factor = 1.0
    if quantization is not None and quantization.method == "mxfp4":
        for size in (text_config.hidden_size, text_config.intermediate_size):
            padding_factor *= cdiv(size, MXFP4_TILE) * MXFP4_TILE / size
    # Spare states do not depend on the cache's size, so plans count them with the weights.
    layer_bytes = tuple(
        int(weight_bytes * padding_factor) + SPARE_STATES * state_bytes
        for weight_bytes, (_, state_bytes) in zip(description.layer_bytes, caches, strict=True)
    )
    return msgspec.structs.replace(
        description,
        layer_bytes=layer_bytes,
        sharding=_describe_sharding(config, quantization, model_files),
    )


def _describe_sharding(
    config: Any, quantization: QuantConfig | None, model_files: ModelFiles
) -> Sharding:
    """Work out how SGLang can shard the model for tensor parallelism.

    SGLang cuts all heads and MLPs into equal parts, and each part needs whole blocks of scales.
    """
    text_config = config.get_text_config()
    is_latent = bool(getattr(text_config, "kv_lora_rank", None))
    columns_per_scale = 1
    if quantization is not None and quantization.method != "mxfp4":  # SGLang pads MXFP4.
        # The longer side of an FP8 block, or the group of GPTQ and AWQ; 1 if neither is known.
        columns_per_scale = max(quantization.block or (quantization.group_size, 1))
    # Latent KV (MLA) has no heads to divide. A count of 0 does not constrain the gcd below.
    # Gemma 4's layers with windows have more KV heads than the others, and theirs are not copied.
    kv_heads, *larger_kv_heads = sorted(
        {0 if is_latent else layer.num_key_value_heads for layer in text_config.per_layer_config}
    )
    # With more ranks than KV heads, SGLang copies these. One number must divide the other.
    # So 2 KV heads do not limit a stage to 2 ranks: they count as `MAX_GPUS` heads.
    can_copy_kv_heads = kv_heads > 0 and MAX_GPUS % kv_heads == 0
    head_counts = [text_config.num_attention_heads, MAX_GPUS if can_copy_kv_heads else kv_heads]
    head_counts += larger_kv_heads
    head_counts += [
        getattr(text_config, f"linear_num_{kind}_heads", 0) for kind in ("key", "value")
    ]
    widths = (getattr(text_config, name, None) or 0 for name in _MLP_WIDTHS)
    # The max number of equal parts. The number of ranks must divide it.
    units = math.gcd(*head_counts, *(width // columns_per_scale for width in widths))
    if units < 2:
        return Sharding()
    replicated_bytes = _count_replicated_bytes(
        config, model_files, replicates_kv_heads=0 < kv_heads < units
    )
    return Sharding(
        units=units,
        replicated_bytes=tuple(replicated_bytes),
        kv_heads=kv_heads or 1,
    )


def _count_replicated_bytes(
    config: Any, model_files: ModelFiles, *, replicates_kv_heads: bool
) -> list[int]:
    """Return for each layer the size of the weights that every rank has in full."""
    replicated_bytes = [0] * model_files.layers
    itemsize = getattr(torch, model_files.dtype).itemsize
    for name, weight in skeleton.make_skeleton(config).named_parameters():
        match = _REPLICATED.search(name)
        if match is None and replicates_kv_heads:
            match = _KV_PROJECTION.search(name)
        if match and int(match["layer"]) < model_files.layers:
            replicated_bytes[int(match["layer"])] += weight.numel() * itemsize
    return replicated_bytes


def _size_cache(text_config: Any, layer: int, itemsize: int) -> tuple[int, int]:
    """Return the bytes that a layer takes for each token, and those for each request."""
    layer_types = getattr(text_config, "layer_types", None)
    kind = layer_types[layer] if layer_types else "full_attention"
    if kind == "linear_attention":
        return 0, _count_state_bytes(text_config, itemsize)
    token_bytes = _count_kv_elements(text_config.per_layer_config[layer]) * itemsize
    architecture = family_of(text_config.model_type).sglang
    if kind == "sliding_attention" and architecture and architecture.has_rings:
        return 0, text_config.sliding_window * token_bytes
    return token_bytes, 0


def _count_kv_elements(text_config: Any) -> int:
    """Return how many values the KV of one token has in a layer with attention, also a sliding
    one."""
    if getattr(text_config, "kv_lora_rank", None):
        return int(text_config.kv_lora_rank + text_config.qk_rope_head_dim)
    head_dim = (
        getattr(text_config, "head_dim", None)
        or text_config.hidden_size // text_config.num_attention_heads
    )
    return int(2 * text_config.num_key_value_heads * head_dim)


def _count_state_bytes(text_config: Any, itemsize: int) -> int:
    """Count a Gated DeltaNet's state: its convolution's last inputs, and float32 matrices."""
    if not hasattr(text_config, "linear_num_key_heads"):
        raise ModelRefused("on SGLang, pxd knows no recurrent layers but Gated DeltaNet")
    keys = text_config.linear_num_key_heads * text_config.linear_key_head_dim
    values = text_config.linear_num_value_heads * text_config.linear_value_head_dim
    # The convolution covers queries, keys and values; queries are as wide as keys.
    inputs = (2 * keys + values) * (text_config.linear_conv_kernel_dim - 1)
    return int(
        inputs * itemsize + values * text_config.linear_key_head_dim * torch.float32.itemsize
    )
