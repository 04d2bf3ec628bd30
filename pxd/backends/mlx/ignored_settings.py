"""Refuses models that mlx-lm would compute wrongly, for example because it ignores a setting."""

import inspect
import re
import sys
from collections.abc import Iterator
from typing import Any

import mlx.nn as nn
from transformers import CONFIG_MAPPING

from pxd.backends.mlx.config import get_rope_parameters, get_text_config
from pxd.backends.mlx.extra_models.vlm import get_library_name, needs_vlm
from pxd.backends.mlx.rotary import has_scaled_rope
from pxd.executors.protocol import ExecutorError
from pxd.models.config import Config

_ACTIVATIONS = ("hidden_act", "hidden_activation", "activation_function", "mlp_hidden_act")
# Settings of config.json that change a model's output, but not the shapes of its weights.
_OUTPUT_AFFECTING_SETTINGS = (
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
_EQUIVALENT_ACTIVATIONS = {
    "swish": "silu",
    "gelu_new": "gelu",
    "gelu_pytorch_tanh": "gelu",
    "gelu_fast": "gelu",
}
"""Activations that differ by no more than a thousandth."""
_IMAGE_ONLY_VALUES = {"use_bidirectional_attention": "vision"}
"""Values that change nothing for text."""


_WRONG_EXPERT_ROUTING = frozenset({"ernie4_5_moe", "jamba"})
"""Models whose experts mlx-lm routes wrongly. For jamba, it normalizes the chosen experts'
weights. For ernie4_5_moe, it omits the bias that is added to the scores before choosing.
"""

_UNSCALED_TYPES = (None, "default", "mrope", "proportional", "dynamic")
"""A proportional rope only leaves columns unturned, and dynamic scaling begins beyond the model's
own context."""
_ATTENTION_TYPES = ("full_attention", "sliding_attention")


def check_ignored_settings(model: nn.Module, config: Config) -> None:
    """Raise `ExecutorError` if the model, with its corrected rope, ignores a setting that matters.

    Rope scaling is checked on the modules that were built. The other settings leave no trace
    there, so one counts as ignored if it differs from transformers' default and the code lacks it.
    """
    text_config = get_text_config(config)
    num_experts = text_config.get("num_experts") or text_config.get("moe_num_experts") or 0
    if text_config.get("model_type") in _WRONG_EXPERT_ROUTING and num_experts > 1:
        raise ExecutorError(
            f"mlx-lm's {text_config['model_type']} does not weight experts as the reference "
            "implementation does"
        )
    # `correct_rope_modules` can replace all of mlx-lm's rotary modules, but not mlx-vlm's M-RoPE.
    if needs_vlm(config) and _ignores_rope_scaling(model, config):
        raise ExecutorError(
            f"config.json has rope_scaling, but mlx-vlm's {config.get('model_type')} ignores it"
        )
    is_all_full = set(text_config.get("layer_types") or ()) == {"full_attention"}
    if config.get("model_type") == "exaone_moe" and is_all_full and config.get("sliding_window"):
        # transformers then gives no layer a rope, and mlx-lm every layer.
        raise ExecutorError("config.json has sliding_window, but no such layer in layer_types")
    if text_config.get("model_type") not in CONFIG_MAPPING:
        return
    defaults = CONFIG_MAPPING[text_config["model_type"]]().to_dict()
    # Every word in the model's source code. A setting that appears there is assumed to be handled.
    identifiers = set(re.findall(r"\w+", "".join(_read_source_code(model))))
    for name in _OUTPUT_AFFECTING_SETTINGS:
        if name not in text_config or name not in defaults or name in identifiers:
            continue
        value = text_config[name]
        if (
            _normalize(value) != _normalize(defaults[name])
            and (name, value) not in _IMAGE_ONLY_VALUES.items()
        ):
            raise ExecutorError(
                f"config.json has {name} = {value!r}, but {get_library_name(config)}'s "
                f"{config.get('model_type')} ignores it"
            )


def _ignores_rope_scaling(model: nn.Module, config: Config) -> bool:
    """Whether the configuration scales the rope, but no module of the model does."""
    text_config = get_text_config(config)
    kinds = set(text_config.get("layer_types") or _ATTENTION_TYPES) & set(_ATTENTION_TYPES)
    ropes = [get_rope_parameters(text_config, kind) for kind in kinds]
    scaled = (
        rope
        for rope in filter(None, ropes if any(ropes) else [text_config.get("rope_scaling")])
        if (rope.get("rope_type") or rope.get("type")) not in _UNSCALED_TYPES
    )
    return not all(has_scaled_rope(model, rope, text_config) for rope in scaled)


def _normalize(value: Any) -> Any:
    """Map equivalent values of a setting to the same value."""
    if isinstance(value, str):
        return _EQUIVALENT_ACTIVATIONS.get(value, value)
    return value or None  # False, 0 and None all mean "off".


def _read_source_code(model: nn.Module) -> Iterator[str]:
    """Yield the source code of all modules of mlx-lm and mlx-vlm that the model uses."""
    for name in sorted({type(module).__module__ for module in model.modules()}):
        if name.startswith(("mlx_lm.models.", "mlx_vlm.models.")):
            yield inspect.getsource(sys.modules[name])
