"""Adapts mlx-lm's classes to run the language model of a multimodal model.

The makers' files, each release of transformers, and mlx-vlm name and lay out tensors differently.

`sanitize` is the method in which mlx-lm's models convert the files' tensors. The subclasses here
first bring all those variants into the one form that it expects.
"""

import re
from collections import defaultdict
from functools import cache
from typing import Any

import mlx.core as mx
from mlx_lm.utils import _get_classes

from pxd.backends.mlx.config import get_text_config
from pxd.models.config import Config, ModelConfig
from pxd.models.vision import vision_from_config
from pxd.planning.cost.tensors import IGNORED

Weights = dict[str, mx.array]

_WRAPPER_PREFIXES = re.compile(r"^((model|language_model|text_model)\.)+")
_UNSTACKED_EXPERT = re.compile(r"(.*\.mlp)\.experts\.(\d+)\.(.*)")
_LM_HEAD = "language_model.lm_head.weight"


def get_mlx_lm_classes(config: Config) -> tuple[Any, Any]:
    """Return the classes of a model and its arguments. Raises what `_get_classes` raises."""
    model_type = config["model_type"]
    if model_type in ("qwen3_5_text", "qwen3_5_moe_text"):
        # transformers uses these names when it saves the models without vision.
        model_type = model_type.removesuffix("_text")
        model_class, args_class = _get_classes({"model_type": model_type})
        return _make_adapted_class(model_class, model_type), args_class
    if (
        model_type in ("idefics3", "smolvlm")
        and get_text_config(config).get("model_type") == "llama"
    ):
        # mlx-lm has neither model, but its mistral3 also wraps a Llama as `language_model`.
        model_class, args_class = _get_classes({"model_type": "mistral3"})
    else:
        model_class, args_class = _get_classes(config)
    vision = vision_from_config(ModelConfig(config))
    if vision is None or vision.refusal:
        return model_class, args_class
    return _make_adapted_class(model_class, model_type), args_class


@cache
def _make_adapted_class(model_class: Any, model_type: str) -> type:
    """Return a subclass of `model_class` that takes weights with any source's names."""

    class LanguageModel(model_class):
        def sanitize(self, weights: Weights) -> Weights:
            renamed = {
                _to_mlx_lm_name(name): array
                for name, array in weights.items()
                if not IGNORED.search(name)
            }
            if model_type in ("qwen3_vl_moe", "qwen3_5_moe"):
                renamed = _stack_experts(renamed)
            if model_type != "qwen3_vl_moe":
                return super().sanitize(renamed)
            # mlx-lm's `sanitize` insists on an `lm_head`, so a tied model gets a temporary one.
            filler = {} if _LM_HEAD in renamed else {_LM_HEAD: mx.zeros(())}
            converted = super().sanitize(
                _transpose_experts_if_needed(renamed, self.language_model.args) | filler
            )
            return {name: array for name, array in converted.items() if name not in filler}

    class Gemma3(LanguageModel):
        def __call__(self, inputs: mx.array, cache: list[Any]) -> mx.array:
            embeddings = self.language_model.model.embed_tokens(inputs)
            if embeddings.dtype == mx.float32:  # mlx-lm always rounds their scale to bfloat16.
                scale = embeddings.shape[-1] ** 0.5
                # Cancel that rounding in advance.
                embeddings *= scale / mx.array(scale, mx.bfloat16).astype(mx.float32)
            # mlx-lm indexes the first cache of full attention, which a shallow model may lack.
            num_missing = self.language_model.args.sliding_window_pattern - len(self.layers)
            return super().__call__(inputs, cache + [None] * num_missing, embeddings)

    return Gemma3 if model_type == "gemma3" else LanguageModel


def _to_mlx_lm_name(name: str) -> str:
    """Turn, for example, "model.text_model.norm.weight" into "language_model.model.norm.weight"."""
    short = _WRAPPER_PREFIXES.sub("", name)
    return ("language_model." if short.startswith("lm_head.") else "language_model.model.") + short


def _stack_experts(weights: Weights) -> Weights:
    """Stack experts that are stored one by one, as in quantized copies and transformers' files."""
    unstacked: defaultdict[str, dict[int, mx.array]] = defaultdict(dict)
    converted = {}
    for name, value in weights.items():
        if match := _UNSTACKED_EXPERT.fullmatch(name):
            mlp, expert, parameter = match.groups()
            unstacked[f"{mlp}.switch_mlp.{parameter}"][int(expert)] = value
        else:
            converted[name] = value
    for name, experts in unstacked.items():
        converted[name] = mx.stack([experts[index] for index in range(len(experts))])
    return converted


def _transpose_experts_if_needed(weights: Weights, args: Any) -> Weights:
    """Return `weights` with Qwen3-VL's experts as ``(experts, in, out)``.

    transformers saves ``(experts, out, in)``, and also tells the two apart by their shapes.
    """
    hidden = args.hidden_size
    inner = args.moe_intermediate_size
    transposed_shapes = {"gate_up_proj": (2 * inner, hidden), "down_proj": (hidden, inner)}
    published = dict(weights)
    for name, array in weights.items():
        projection = name.partition(".experts.")[2]
        if transposed_shapes.get(projection) == array.shape[1:]:
            published[name] = array.swapaxes(1, 2)
    return published
