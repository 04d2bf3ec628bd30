"""Builds mlx-vlm's vision models without their language models.

Each family is corrected where it would differ from transformers, or take too much memory.

Each `_correct_*` function changes a model in place, and returns the transformer blocks of its
vision tower. A hook is called as ``hook(original_call, *args, **kwargs)``.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any, NamedTuple

import mlx.core as mx
import mlx.nn as nn

from pxd.backends.mlx import patches
from pxd.backends.mlx.config import get_text_config
from pxd.backends.mlx.hooks import add_hook
from pxd.backends.mlx.vision.chunked_attention import chunked_attention
from pxd.executors.protocol import ModelRefused
from pxd.models.config import Config

Call = Callable[..., Any]
Blocks = list[nn.Module]

max_score_bytes: ContextVar[int] = ContextVar("max_score_bytes")
"""Bounds the memory of attention in these models, for the thread that sets it."""

_ACTIVATIONS: dict[str, Call] = {
    "gelu": nn.gelu,
    "gelu_new": nn.gelu_approx,
    "gelu_pytorch_tanh": nn.gelu_approx,
    "quick_gelu": nn.gelu_fast_approx,
    "relu": nn.relu,
    "silu": nn.silu,
}


class _LanguageModelStub:
    """Stands in for a language model, of which `get_input_embeddings` needs only this."""

    embed_scale = 1.0
    hidden_size_per_layer_input = 0

    def __init__(self, config: Any, *_: Any, **__: Any) -> None:
        self.embed_tokens = config.embed_tokens
        self.model = self

    def get_rope_index(self, *_: Any) -> tuple[None, None]:
        return None, None


def build_vision_model(config: Config, embed_tokens: Call) -> tuple[Any, Blocks]:
    """Return the model, without weights, and the blocks of its vision encoder.

    `embed_tokens` returns the embeddings of tokens, after any scaling. Raises `ModelRefused`, and
    passes on mlx-vlm's errors.
    """
    package, vision_type, correct = _FAMILIES[config["model_type"]]
    module = patches.import_vision_package(package)
    patches.replace_language_model(package, _LanguageModelStub)
    vision_config = config["vision_config"] | {"model_type": vision_type}
    if config["model_type"].startswith("qwen3_5"):
        vision_config["deepstack_visual_indexes"] = []
    if package == "mistral3":  # transformers derives or fixes these settings.
        vision_config["head_dim"] = (
            vision_config["hidden_size"] // vision_config["num_attention_heads"]
        )
        vision_config |= {
            "rms_norm_eps": 1e-5,
            "rope_theta": vision_config["rope_parameters"]["rope_theta"],
        }
    # mlx-vlm's classes for the other settings would refuse language models that pxd runs.
    text = get_text_config(config) | {"mm_tokens_per_image": config.get("mm_tokens_per_image")}
    classes = import_module(f"mlx_vlm.models.{package}.config")
    settings = config | {
        "vision_config": classes.VisionConfig.from_dict(vision_config),
        "text_config": SimpleNamespace(**text, embed_tokens=embed_tokens),
        "audio_config": None,
        "skip_vision": False,
        "pad_token_id": -1,  # Gemma 3 would blank its embedding.
        "image_token_index": config["image_token_id"],
        "video_token_index": config.get("video_token_id"),
    }
    model = module.Model(SimpleNamespace(**settings))
    patches.replace_vision_attention(package, _attend)
    return model.eval(), correct(model, vision_config)


def _attend(*args: Any, **kwargs: Any) -> mx.array:
    return chunked_attention(max_score_bytes.get(), *args, **kwargs)


def _get_activation(name: str) -> Call:
    if name not in _ACTIVATIONS:
        raise ModelRefused(f"mlx-vlm's vision encoder lacks the activation {name!s:.40}")
    return _ACTIVATIONS[name]


def _set_activation(mlps: list[nn.Module], name: str) -> None:
    """Make the MLPs use the activation `name`. mlx-vlm ignores the one in the config."""
    activation = _get_activation(name)

    def gated(mlp: nn.Module, _: Call, x: mx.array) -> mx.array:
        return mlp.down_proj(activation(mlp.gate_proj(x)) * mlp.up_proj(x))

    for mlp in mlps:
        if "gate_proj" in mlp:
            add_hook(mlp, partial(gated, mlp))
        else:
            setattr(mlp, "act_fn" if "act_fn" in mlp else "activation_fn", activation)


def _correct_siglip(tower: nn.Module, vision_config: Config) -> Blocks:
    tower.post_layernorm.eps = vision_config["layer_norm_eps"]
    _set_activation([block.mlp for block in tower.encoder.layers], vision_config["hidden_act"])
    add_hook(tower.encoder, lambda call, x, **_: call(x))  # Or it keeps every layer's output.
    return tower.encoder.layers


def _correct_idefics3(model: nn.Module, vision_config: Config) -> Blocks:
    def encode_tiles(call: Call, tiles: mx.array, patch_attention_mask: mx.array, **_: Any) -> Any:
        """Encode the image's tiles ``(tiles, height, width, channels)`` one at a time."""
        # mlx-vlm would attend to padding, and round the positions of whole tiles wrongly.
        if not patch_attention_mask.all() or {*tiles.shape[1:3]} != {vision_config["image_size"]}:
            raise ValueError("the processor's tiles do not have the vision encoder's size")
        return (mx.concatenate([call(tile[None])[0] for tile in tiles]),)

    add_hook(model.vision_model, encode_tiles)
    return _correct_siglip(model.vision_model, vision_config)


def _correct_gemma3(model: nn.Module, vision_config: Config) -> Blocks:
    patches.keep_gemma3_embeddings_unscaled()
    return _correct_siglip(model.vision_tower.vision_model, vision_config)


def _correct_gemma4(model: nn.Module, vision_config: Config) -> Blocks:
    tower = model.vision_tower
    blocks = tower.encoder.layers
    _set_activation([block.mlp for block in blocks], vision_config["hidden_activation"])
    for attention in (block.self_attn for block in blocks):
        for norm in (attention.q_norm, attention.k_norm, attention._v_norm):
            norm.eps = vision_config["rms_norm_eps"]
    patches.look_up_gemma4_positions()
    # The pooler's results can exceed the range of float16.
    add_hook(
        tower.pooler, lambda call, x, *args, **kwargs: call(x.astype(mx.float32), *args, **kwargs)
    )
    return blocks


def _correct_qwen(model: nn.Module, vision_config: Config) -> Blocks:
    tower = model.vision_tower
    _set_activation([block.mlp for block in tower.blocks], vision_config["hidden_act"])
    tower.rotary_pos_emb.theta = vision_config.get("rope_parameters", {}).get("rope_theta", 10000.0)
    if "ln_q" in tower.merger:
        # mlx-vlm builds Qwen2's merger for 2 by 2 patches. Rebuild it with the configured size.
        sizes = model.config.text_config.hidden_size, tower.merger.ln_q.weight.size
        tower.merger = type(tower.merger)(*sizes, vision_config["spatial_merge_size"])
    return tower.blocks


def _correct_mistral3(model: nn.Module, vision_config: Config) -> Blocks:
    tower = model.vision_tower.vision_model
    feature_layer = model.vision_feature_layer
    blocks = tower.transformer.layers
    if not isinstance(feature_layer, int):
        raise ModelRefused("mlx-vlm cannot join the outputs of several vision_feature_layer")
    _set_activation([block.feed_forward for block in blocks], vision_config["hidden_act"])
    model.multi_modal_projector.gelu = _get_activation(model.config.projector_hidden_act)
    mx.eval(tower.patch_positional_embedding.inv_freq)  # Only this thread can evaluate it.
    patches.drop_pixtral_mask()
    if feature_layer == -1:
        # Only the last layer's output is needed, but mlx-vlm would keep all. Turn that off (False),
        # and return the last output where the caller expects the list of all.
        add_hook(tower, lambda call, x, image_sizes, **_: [call(x, False, image_sizes)[:1]])
    return blocks


class _Family(NamedTuple):
    package: str  # in `mlx_vlm.models`
    vision_type: str  # mlx-vlm's `model_type` for the vision encoder
    correct: Callable[[nn.Module, Config], Blocks]


_IDEFICS3 = _Family("idefics3", "idefics3", _correct_idefics3)
_QWEN3_VL = _Family("qwen3_vl", "qwen3_vl", _correct_qwen)
_FAMILIES = {
    "idefics3": _IDEFICS3,
    "smolvlm": _IDEFICS3,
    "gemma3": _Family("gemma3", "gemma3", _correct_gemma3),
    "gemma4": _Family("gemma4", "gemma4_vision", _correct_gemma4),
    "mistral3": _Family("mistral3", "pixtral", _correct_mistral3),
    "qwen2_vl": _Family("qwen2_vl", "qwen2_vl", _correct_qwen),
    "qwen2_5_vl": _Family("qwen2_5_vl", "qwen2_5_vl", _correct_qwen),
    # These have the same encoder, and mlx-vlm's own code for qwen3_vl_moe swaps two activations.
    "qwen3_vl": _QWEN3_VL,
    "qwen3_vl_moe": _QWEN3_VL,
    "qwen3_5": _QWEN3_VL,
    "qwen3_5_moe": _QWEN3_VL,
}
