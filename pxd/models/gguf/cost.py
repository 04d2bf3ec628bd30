"""Estimates what a GGUF model of any architecture costs, from its tensors and settings.

The cost is the bytes and FLOPs of each layer. Only the header is read. Before layers are placed on
nodes, llama.cpp itself supplies the sizes of the weights, the KV cache and the recurrent state.
"""

import math
from collections import defaultdict
from pathlib import Path
from typing import Annotated

import msgspec

from pxd.models.config import ModelConfig
from pxd.models.describe import ModelFiles
from pxd.models.errors import ModelError
from pxd.models.formats.gguf import GgufHeader, GgufTensor
from pxd.models.gguf.directory import read_metadata_value, read_model_header
from pxd.models.gguf.layer_loop import read_layer_loop
from pxd.planning.cost.config import RECURRENT_STATE_BYTES
from pxd.planning.cost.encoders import encoder_task
from pxd.planning.cost.weights import check_size_limits
from pxd.planning.model import Experts, ModelCost

_WINDOW_PERIODS = {"gemma2": 2, "gemma3": 6, "gemma3n": 5, "gpt-oss": 2, "cohere2": 4, "olmo2": 4}
"""llama.cpp's defaults. With a period of n, every nth layer has full attention, and the others have
a sliding window."""
_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
_RECURRENT = ("ssm_", "time_mix_", "shortconv.")
"""The prefixes of tensors that only recurrent layers have."""


def read_gguf_cost(directory: Path, model_files: ModelFiles) -> ModelCost:
    """Estimate the cost of the GGUF model in `directory`. Raises `ModelError`."""
    header = read_model_header(directory)
    num_layers = model_files.layers
    hidden_size = model_files.hidden_size or 0
    layer_tensors: defaultdict[int | None, dict[str, GgufTensor]] = defaultdict(dict)
    for name, tensor in header.tensors.items():
        # "blk.7.attn_q.weight" becomes layer_tensors[7]["attn_q.weight"].
        layer_tensors[model_files.layer_of(name)][name.split(".", 2)[-1]] = tensor
    windows = _read_sliding_windows(header, num_layers, model_files.context or 0)
    num_experts = _per_layer_setting(header, "expert_count", num_layers)
    num_active = _per_layer_setting(header, "expert_used_count", num_layers)
    heads = _per_layer_setting(header, "attention.head_count", num_layers)
    # The defaults are those of plain multi-head attention. A recurrent model may have no heads.
    kv_heads = _per_layer_setting(header, "attention.head_count_kv", num_layers, default=heads[0])
    head_dim = hidden_size // max(*heads, 1)
    key_dims = _per_layer_setting(header, "attention.key_length", num_layers, default=head_dim)
    value_dims = _per_layer_setting(header, "attention.value_length", num_layers, key_dims[0])
    is_latent = header.setting("attention.key_length_mla") is not None
    flops = [0] * num_layers
    attention_flops = [0] * num_layers
    kv_bytes = [0] * num_layers
    state_bytes = [0] * num_layers
    experts: list[Experts | None] = [None] * num_layers
    loop = read_layer_loop(header, num_layers)
    for layer in range(num_layers):
        passes = loop.passes_of(layer)
        flops[layer], experts[layer] = _flops_and_experts(
            layer_tensors[layer], num_experts[layer], num_active[layer], passes
        )
        if any(name.startswith(_RECURRENT) for name in layer_tensors[layer]):
            state_bytes[layer] = passes * RECURRENT_STATE_BYTES * hidden_size
        elif kv_heads[layer] > 0:
            key_value_dim = key_dims[layer] + value_dims[layer]
            attention_flops[layer] = passes * 2 * heads[layer] * key_value_dim
            # Latent attention (MLA) caches one vector that serves as both key and value.
            cached_dim = key_dims[layer] if is_latent else key_value_dim
            kv_bytes[layer] = passes * 2 * kv_heads[layer] * cached_dim  # float16
    task = encoder_task(ModelConfig.read(directory).raw)
    is_encoder = bool(task)
    if is_encoder:
        # An embedding model or reranker has no KV cache. Count instead a rough estimate of the
        # bytes per token of a forward pass (hidden states, MLP, masks), spread over the layers.
        ffn_size = max(_per_layer_setting(header, "feed_forward_length", num_layers))
        pass_bytes = 32 * hidden_size + 12 * ffn_size + 8 * (model_files.context or 0)
        kv_bytes = [1 + pass_bytes // num_layers] * num_layers
        windows = ()
    # With hyper-connections, several residual streams pass from layer to layer.
    num_streams = read_metadata_value(header, ".hyper_connection.count", _Count, 1) or 1
    cost = ModelCost(
        layer_bytes=model_files.layer_bytes,
        embedding_bytes=model_files.embedding_bytes,
        lm_head_bytes=model_files.lm_head_bytes,
        lazy_bytes=model_files.lazy_bytes,
        tied=model_files.tied,
        kv_bytes_per_token=tuple(kv_bytes),
        splits=() if is_encoder or loop.num_passes > 1 else tuple(range(1, num_layers)),
        layer_flops=tuple(flops),
        attention_flops=tuple(attention_flops),
        windows=windows,
        state_bytes=tuple(state_bytes),
        experts=tuple(experts),
        lm_head_flops=2 * hidden_size * (model_files.vocabulary or 0),
        hidden_size=hidden_size * num_streams,
        activation_bytes=4,  # float32
        context=model_files.context or 0,
        encoder=task,
        gguf=True,
    )
    try:
        return check_size_limits(cost)
    except ValueError as error:
        raise ModelError(f"its GGUF file has impossible sizes: {error}") from error


def _flops_and_experts(
    tensors: dict[str, GgufTensor], num_experts: int, num_active: int, passes: int
) -> tuple[int, Experts | None]:
    """Return a layer's FLOPs per token, two for each parameter used, and its routed experts if it
    has any. The layer runs `passes` times, and chooses experts each time."""
    num_parameters = _count_parameters(list(tensors.values()))
    routed = [tensor for name, tensor in tensors.items() if "_exps." in name]
    if not routed or not num_experts:
        return passes * 2 * num_parameters, None
    num_unused = _count_parameters(routed) * max(0, num_experts - num_active) // num_experts
    bytes_each = sum(tensor.nbytes for tensor in routed) // num_experts
    experts = Experts(num_experts, min(passes * num_active, num_experts), bytes_each)
    return passes * 2 * (num_parameters - num_unused), experts


def _count_parameters(tensors: list[GgufTensor]) -> int:
    return sum(math.prod(tensor.shape) for tensor in tensors)


def _per_layer_setting(
    header: GgufHeader, name: str, num_layers: int, default: int = 0
) -> list[int]:
    """Return a setting's value for each layer. The file may have one value or a list."""
    value = read_metadata_value(header, f".{name}", _Count | list[_Count | bool], default)
    if not isinstance(value, list):
        return [value] * num_layers
    padded = value + [default] * num_layers
    return padded[:num_layers]


def _read_sliding_windows(header: GgufHeader, num_layers: int, context: int) -> tuple[int, ...]:
    """Return each layer's sliding window in tokens; 0 for full attention."""
    name = "attention.sliding_window_pattern"
    default_period = _WINDOW_PERIODS.get(header.architecture, 1)
    pattern = _per_layer_setting(header, name, num_layers, default_period)
    if isinstance(header.setting(name), list):
        is_sliding = [bool(flag) for flag in pattern]
    else:
        # A single number is the period: 3 means sliding, sliding, full. With 0, all layers slide.
        period = pattern[0]
        is_sliding = [period == 0 or (layer + 1) % period != 0 for layer in range(num_layers)]
    sizes = zip(
        _per_layer_setting(header, "attention.sliding_window", num_layers), is_sliding, strict=True
    )
    return tuple(size if has_window and size < context else 0 for size, has_window in sizes)
