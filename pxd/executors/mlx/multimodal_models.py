"""Runs the language models of the families that see with mlx-lm's code, from the files of their
makers, of any release of transformers, and of mlx-vlm."""

import re
from collections import defaultdict
from functools import cache
from typing import Any

import mlx.core as mx
from mlx_lm.utils import _get_classes

from pxd.executors.mlx.config import text_of
from pxd.models.config import Config, ModelConfig
from pxd.models.vision import vision_of
from pxd.planning.cost.tensors import IGNORED

Weights = dict[str, mx.array]

_WRAPPERS = re.compile(r"^((model|language_model|text_model)\.)+")
_ONE_EXPERT = re.compile(r"(.*\.mlp)\.experts\.(\d+)\.(.*)")
_LM_HEAD = "language_model.lm_head.weight"


def mlx_lm_classes(config: Config) -> tuple[Any, Any]:
    """Like mlx-lm's `_get_classes`, whose errors it passes on."""
    kind = config["model_type"]
    if kind in ("qwen3_5_text", "qwen3_5_moe_text"):  # as transformers saves them without vision
        model, arguments = _get_classes({"model_type": (kind := kind.removesuffix("_text"))})
        return _adapted(model, kind), arguments
    if kind in ("idefics3", "smolvlm") and text_of(config).get("model_type") == "llama":
        # mlx-lm has neither, but this one is a Llama under the same name.
        model, arguments = _get_classes({"model_type": "mistral3"})
    else:
        model, arguments = _get_classes(config)
    vision = vision_of(ModelConfig(config))
    return model if vision is None or vision.refusal else _adapted(model, kind), arguments


@cache
def _adapted(model: Any, kind: str) -> type:
    class LanguageModel(model):
        def sanitize(self, weights: Weights) -> Weights:
            named = {_usual(name): one for name, one in weights.items() if not IGNORED.search(name)}
            if kind in ("qwen3_vl_moe", "qwen3_5_moe"):
                named = _experts_stacked(named)
            if kind != "qwen3_vl_moe":
                return super().sanitize(named)
            # mlx-lm insists on an `lm_head`.
            filler = {} if _LM_HEAD in named else {_LM_HEAD: mx.zeros(())}
            made = super().sanitize(_experts_as_published(named, self.language_model.args) | filler)
            return {name: one for name, one in made.items() if name not in filler}

    class Gemma3(LanguageModel):
        def __call__(self, inputs: mx.array, cache: list[Any]) -> mx.array:
            embeddings = self.language_model.model.embed_tokens(inputs)
            if embeddings.dtype == mx.float32:  # mlx-lm always rounds their scale to bfloat16.
                scale = embeddings.shape[-1] ** 0.5
                embeddings *= scale / mx.array(scale, mx.bfloat16).astype(mx.float32)
            # It looks for the first cache of full attention, which a few layers may not reach.
            lacking = self.language_model.args.sliding_window_pattern - len(self.layers)
            return super().__call__(inputs, cache + [None] * lacking, embeddings)

    return Gemma3 if kind == "gemma3" else LanguageModel


def _usual(name: str) -> str:
    """A tensor's name in mlx-lm's model."""
    short = _WRAPPERS.sub("", name)
    return ("language_model." if short.startswith("lm_head.") else "language_model.model.") + short


def _experts_stacked(weights: Weights) -> Weights:
    """Stack experts that are stored one by one, as in quantised copies and transformers' files."""
    apart: defaultdict[str, dict[int, mx.array]] = defaultdict(dict)
    made = {}
    for name, value in weights.items():
        if match := _ONE_EXPERT.fullmatch(name):
            apart[f"{match[1]}.switch_mlp.{match[3]}"][int(match[2])] = value
        else:
            made[name] = value
    return made | {
        name: mx.stack([each[n] for n in range(len(each))]) for name, each in apart.items()
    }


def _experts_as_published(weights: Weights, args: Any) -> Weights:
    """Qwen3-VL's experts as ``(experts, in, out)``. transformers saves ``(experts, out, in)``, and
    also tells the two apart by their shapes."""
    hidden, inner = args.hidden_size, args.moe_intermediate_size
    saved = {"gate_up_proj": (2 * inner, hidden), "down_proj": (hidden, inner)}
    return {
        name: one.swapaxes(1, 2)
        if saved.get(name.partition(".experts.")[2]) == one.shape[1:]
        else one
        for name, one in weights.items()
    }
