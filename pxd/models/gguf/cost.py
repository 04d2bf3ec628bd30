"""Estimates what a GGUF model of any architecture costs, from its tensors and settings.

For a plan, llama.cpp itself gives the sizes of weights, KV and state.
"""

import math
from collections import defaultdict
from pathlib import Path
from typing import Annotated

import msgspec

from pxd.models.config import ModelConfig
from pxd.models.describe import ModelFiles
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import read_model, typed
from pxd.planning.cost.config import RECURRENT_STATE_BYTES
from pxd.planning.cost.encoders import encoder_task
from pxd.planning.cost.weights import within_bounds
from pxd.planning.model import Experts, ModelCost
from pxd.weights.gguf import GgufHeader, GgufTensor

_WINDOW_PERIODS = {"gemma2": 2, "gemma3": 6, "gemma3n": 5, "gpt-oss": 2, "cohere2": 4, "olmo2": 4}
"""llama.cpp's defaults: the last of so many layers has no window."""
_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
_RECURRENT = ("ssm_", "time_mix_", "shortconv.")


def read_gguf_cost(directory: Path, model_files: ModelFiles) -> ModelCost:
    """Raises `ModelError`."""
    header, count, hidden = read_model(directory), model_files.layers, model_files.hidden_size or 0
    layers: defaultdict[int | None, dict[str, GgufTensor]] = defaultdict(dict)
    for name, tensor in header.tensors.items():
        layers[model_files.layer_of(name)][name.split(".", 2)[-1]] = tensor
    windows = _windows(header, count, model_files.context or 0)
    total, active = (_each(header, f"expert_{key}", count) for key in ("count", "used_count"))
    heads = _each(header, "attention.head_count", count)
    kv_heads = _each(header, "attention.head_count_kv", count, heads[0])
    keys = _each(header, "attention.key_length", count, hidden // max(*heads, 1))
    values = _each(header, "attention.value_length", count, keys[0])
    is_latent = header.setting("attention.key_length_mla") is not None
    rows = []
    for n in range(count):
        routed = [each for name, each in layers[n].items() if "_exps." in name and total[n]]
        unused = _parameters(routed) * max(0, total[n] - active[n]) // max(total[n], 1)
        is_recurrent = any(name.startswith(_RECURRENT) for name in layers[n])
        attends = not is_recurrent and kv_heads[n] > 0
        size = sum(each.nbytes for each in routed)
        rows.append((
            2 * (_parameters([*layers[n].values()]) - unused),
            attends * 2 * heads[n] * (keys[n] + values[n]),
            attends * 2 * kv_heads[n] * (keys[n] + values[n] * (not is_latent)),
            is_recurrent * RECURRENT_STATE_BYTES * hidden,
            Experts(total[n], min(active[n], total[n]), size // total[n]) if routed else None,
        ))  # fmt: skip
    flops, attention, kv, state, experts = zip(*rows, strict=True)
    task = encoder_task(ModelConfig.read(directory).raw)
    if task:  # The memory of a forward pass, with its masks, stands where other models have KV.
        inner = max(_each(header, "feed_forward_length", count))
        kv = (1 + (32 * hidden + 12 * inner + 8 * (model_files.context or 0)) // count,) * count
        windows = ()
    num_streams = typed(header, ".hyper_connection.count", _Count, 1) or 1
    cost = ModelCost(
        layer_bytes=model_files.layer_bytes,
        embedding_bytes=model_files.embedding_bytes,
        lm_head_bytes=model_files.lm_head_bytes,
        tied=model_files.tied,
        kv_bytes_per_token=kv,
        splits=() if task else tuple(range(1, count)),
        layer_flops=flops,
        attention_flops=attention,
        windows=windows,
        state_bytes=state,
        experts=experts,
        lm_head_flops=2 * hidden * (model_files.vocabulary or 0),
        hidden_size=hidden * num_streams,
        activation_bytes=4,
        context=model_files.context or 0,
        encoder=task,
        gguf=True,
    )
    try:
        return within_bounds(cost)
    except ValueError as error:
        raise ModelError(f"its GGUF file has impossible sizes: {error}") from error


def _parameters(tensors: list[GgufTensor]) -> int:
    return sum(math.prod(each.shape) for each in tensors)


def _each(header: GgufHeader, name: str, layers: int, default: int = 0) -> list[int]:
    """A setting that layers may differ in."""
    value = typed(header, f".{name}", _Count | list[_Count | bool], default)
    return (value + [default] * layers)[:layers] if isinstance(value, list) else [value] * layers


def _windows(header: GgufHeader, layers: int, context: int) -> tuple[int, ...]:
    name, period = "attention.sliding_window_pattern", _WINDOW_PERIODS.get(header.architecture, 1)
    slides = _each(header, name, layers, period)
    if not isinstance(header.setting(name), list):
        slides = [not slides[0] or (n + 1) % slides[0] != 0 for n in range(layers)]
    sizes = zip(_each(header, "attention.sliding_window", layers), slides, strict=True)
    return tuple(size if has_window and size < context else 0 for size, has_window in sizes)
