"""Refuses models that mlx-lm would compute wrongly, for example because it ignores a setting."""

import inspect
import re
import sys
from collections.abc import Iterator
from typing import Any

import mlx.nn as nn
from transformers import CONFIG_MAPPING

from pxd.executors.mlx.config import text_of
from pxd.executors.protocol import ExecutorError
from pxd.models.config import Config

_ACTIVATIONS = ("hidden_act", "hidden_activation", "activation_function", "mlp_hidden_act")
_SIGNIFICANT = (
    *_ACTIVATIONS,
    "add_cross_attention",
    "attn_logit_softcapping",
    "attn_temperature_tuning",
    "clip_qkv",
    "final_logit_softcapping",
    "moe_apply_router_weight_on_input",
    "norm_topk_prob",
    "scale_attn_by_inverse_layer_idx",
    "scale_attn_weights",
    "swiglu_alpha",
    "swiglu_limit",
    "use_bidirectional_attention",
)
_ALIKE = {"swish": "silu", "gelu_new": "gelu", "gelu_pytorch_tanh": "gelu", "gelu_fast": "gelu"}
"""Activations that differ by no more than a thousandth."""
_IMAGES_ONLY = {"use_bidirectional_attention": "vision"}
"""Values that change nothing for text."""


_CHOOSE_EXPERTS_OTHERWISE = frozenset({"ernie4_5_moe", "jamba"})
"""jamba rescales the chosen experts' weights to add up to one; ernie4_5_moe omits what is added to
the scores before choosing."""


def check_ignored(model: nn.Module, config: Config) -> None:
    """Raises `ExecutorError` if a setting that the model's code never mentions differs from
    transformers' default."""
    text = text_of(config)
    experts = text.get("num_experts") or text.get("moe_num_experts") or 0
    if text.get("model_type") in _CHOOSE_EXPERTS_OTHERWISE and experts > 1:
        raise ExecutorError(
            f"mlx-lm's {text['model_type']} does not weight experts as the reference "
            "implementation does"
        )
    if text.get("model_type") not in CONFIG_MAPPING:
        return
    usual = CONFIG_MAPPING[text["model_type"]]().to_dict()
    words = set(re.findall(r"\w+", "".join(_sources(model))))
    for name in _SIGNIFICANT:
        if name not in text or name not in usual or name in words:
            continue
        value = text[name]
        if _plain(value) != _plain(usual[name]) and (name, value) not in _IMAGES_ONLY.items():
            raise ExecutorError(
                f"config.json has {name} = {value!r}, but mlx-lm's {config.get('model_type')} "
                "ignores it"
            )


def _plain(value: Any) -> Any:
    return _ALIKE.get(value, value) if isinstance(value, str) else value or None


def _sources(model: nn.Module) -> Iterator[str]:
    """The source code of all modules of mlx-lm and mlx-vlm that the model uses."""
    for name in sorted({type(module).__module__ for module in model.modules()}):
        if name.startswith(("mlx_lm.models.", "mlx_vlm.models.")):
            yield inspect.getsource(sys.modules[name])
