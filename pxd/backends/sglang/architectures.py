"""Decides which models run on SGLang, and imports only the model code that is needed.

`read_config` refuses unsupported models without importing SGLang, so planning can use it.
`import_sglang` and `register_architecture` are for the process that loads a model.
"""

import importlib
import importlib.util
import json
import math
import os
from pathlib import Path

from pxd.backends.sglang import patches
from pxd.backends.sglang.added_stages import with_stages
from pxd.backends.sglang.required_release import check_version
from pxd.executors.protocol import ExecutorError, ModelRefused
from pxd.machine import hardware, nvidia
from pxd.machine.process.lean_imports import import_quickly
from pxd.model_options import ModelVariant
from pxd.models.config import Config, read_json
from pxd.models.describe import ModelFiles
from pxd.models.families.table import FAMILIES, family_of
from pxd.worker.loading.model_files import as_executor_error

ARCHITECTURES = {
    family.text_type or name: family.sglang for name, family in FAMILIES.items() if family.sglang
}
"""The supported architectures, by the `model_type` of the language model."""
QUANT_METHODS = ("awq", "compressed-tensors", "fp8", "gptq", "modelopt", "mxfp4")
_EXPERT_COUNTS = ("num_experts", "num_local_experts", "n_routed_experts")
USE_GGUF = "use the model's GGUF files instead"
"""The advice that ends a refusal, as the same safetensors would run on PyTorch, which is slow."""

CPU_ENGINE_ENV = "SGLANG_USE_CPU_ENGINE"
"""SGLang's own setting, without which it does not run on a CPU."""
DISABLED_MODELS_ENV = "SGLANG_DISABLED_MODEL_ARCHS"
"""SGLang's own setting: names of model modules that it must not import."""


@as_executor_error()
def read_config(source: Path, model_files: ModelFiles, variant: ModelVariant) -> Config:
    """Return the configuration to give SGLang: that of the language model in `source`.

    Raises `ModelRefused` for an unsupported model, and `ExecutorError` for a damaged one.
    """
    try:
        config = _read_supported_config(source, model_files, variant)
    except ModelRefused as error:
        raise ModelRefused(f"{error}; {USE_GGUF}") from error
    architecture = ARCHITECTURES[config["model_type"]]
    return _add_older_names(config) | {"architectures": [architecture.name]}


def _read_supported_config(source: Path, model_files: ModelFiles, variant: ModelVariant) -> Config:
    if variant.kv_bits != 16:
        raise ModelRefused("--kv-bits 8 is not possible on SGLang")
    if model_files.yarn is not None:
        raise ModelRefused("on SGLang, --context cannot exceed the model's own")
    if model_files.dtype == "float32" and os.environ.get(CPU_ENGINE_ENV) != "1":
        raise ModelRefused("its weights are in float32, for which SGLang has no kernels")
    whole_config = read_json(source / "config.json")
    if isinstance(whole_config.get("quantization"), dict):
        raise ModelRefused("it is quantized in MLX's format, which SGLang cannot read")
    config = _extract_text_config(whole_config, model_files.tied)
    model_type = str(config.get("model_type"))
    if model_type not in ARCHITECTURES:
        reason = family_of(model_type).not_on_sglang or "it has not passed pxd's tests there"
        raise ModelRefused(f"{model_type} does not run on SGLang: {reason}")
    has_sliding_window = config.get("sliding_window") and config.get("use_sliding_window", True)
    if has_sliding_window and not ARCHITECTURES[model_type].has_windows:
        raise ModelRefused(f"SGLang's {model_type} ignores its sliding window")
    if config.get("hidden_size_per_layer_input") or config.get("num_kv_shared_layers"):
        # Gemma 4 E2B and E4B
        raise ModelRefused("on SGLang, its layers cannot share KV or have embeddings of their own")
    _check_rope(config)
    if strip_language_model_prefix(model_files.layer_prefix or "").rstrip(".") != "model.layers":
        raise ModelRefused("SGLang reads only the tensors of a model that generates text")
    quantization = config.get("quantization_config")
    if isinstance(quantization, dict):
        _check_quantization(quantization)
        if any(map(config.get, _EXPERT_COUNTS)):
            _check_quantized_experts(config, quantization)
        config["quantization_config"] = _without_kv_quantization(quantization)
    return config


def _get_rope_settings(config: Config) -> Config:
    """Return the RoPE settings, under their name before transformers 5 or since."""
    settings: Config = config.get("rope_scaling") or config.get("rope_parameters") or {}
    return settings


def _get_rope_type(config: Config) -> str:
    settings = _get_rope_settings(config)
    return str(settings.get("rope_type") or settings.get("type") or "default")


def _check_rope(config: Config) -> None:
    """Refuse the kinds of RoPE whose frequencies depend on the length of the text. SGLang switches
    them at other lengths than transformers, which validation is too short to notice."""
    # "su" is the older name of LongRoPE.
    if (rope_type := _get_rope_type(config)) in ("dynamic", "longrope", "su"):
        raise ModelRefused(f"SGLang computes its RoPE scaling ({rope_type}) unlike transformers")


def _add_older_names(config: Config) -> Config:
    """Give settings the names that they had before transformers 5.

    Some of SGLang's models read only those names, and silently take defaults without them.
    """
    rope = _get_rope_settings(config)
    names = "rope_theta", "partial_rotary_factor"
    older: Config = {name: rope[name] for name in names if name in rope}
    if _get_rope_type(config) != "default":
        # SGLang's configuration of Qwen3-Next fails on scaling under the newer name.
        config = {name: value for name, value in config.items() if name != "rope_parameters"}
        older["rope_scaling"] = rope
    layer_types = config.get("layer_types") or ()
    if "linear_attention" in layer_types and "full_attention" in layer_types:
        older["full_attention_interval"] = layer_types.index("full_attention") + 1
    if config["model_type"] == "deepseek_v2":
        # transformers knows only these values, and so does not save them.
        config = {"moe_layer_freq": 1, "scoring_func": "softmax"} | config
    return config | older


def _check_quantization(quantization: Config) -> None:
    method = quantization.get("quant_method")
    if method not in QUANT_METHODS:
        raise ModelRefused(f"it is quantized with {method}, which pxd does not load on SGLang")
    if method == "gptq" and not (quantization.get("sym") and quantization.get("bits") in (4, 8)):
        raise ModelRefused("SGLang runs GPTQ only with 4 or 8 bits, and without zero points")


def _is_fp8(quantization: Config) -> bool:
    """Recognize FP8 in its own format, in ModelOpt's, and in that of compressed-tensors."""
    names = map(quantization.get, ("quant_method", "quant_algo", "format"))
    return any(name in ("fp8", "FP8", "float-quantized") for name in names)


def _check_quantized_experts(config: Config, quantization: Config) -> None:
    """Refuse experts for which SGLang has no kernel on this machine's GPUs."""
    # A card before Turing runs only GGUF files, so SGLang needs no kernel for it.
    usable = (level for level in hardware.nvidia_capabilities() if level >= nvidia.TURING)
    oldest_gpu = min(usable, default=math.inf)
    if _is_fp8(quantization):
        # On older GPUs, SGLang falls back to Marlin's kernels only for dense layers.
        if oldest_gpu < 8.9:
            raise ModelRefused("on SGLang, experts in FP8 need RTX 40, H100 or newer GPUs")
        return
    if quantization.get("format") == "int-quantized":
        raise ModelRefused("SGLang has no kernel for experts that compute in 8-bit integers")
    # Blackwell has kernels of its own for NVFP4. All others are Marlin's, which know only SiLU.
    names = (quantization.get("quant_algo"), quantization.get("format"))
    if oldest_gpu >= 10 and any("nvfp4" in str(name).lower() for name in names):
        return
    activation = config.get("hidden_activation") or config.get("hidden_act") or "silu"
    if activation not in ("silu", "swish"):
        raise ModelRefused(
            f"SGLang's kernels for experts in this quantization cannot compute {activation}"
        )


def _without_kv_quantization(quantization: Config) -> Config:
    """Unset the settings with which SGLang would store KV in FP8, where pxd plans 16 bits."""
    # Their keys stay: without them, SGLang looks for another file in mixed checkpoints.
    unset = dict.fromkeys(quantization.keys() & {"kv_cache_scheme", "kv_cache_quant_algo"})
    return quantization | unset


def _extract_text_config(full_config: Config, tied: bool) -> Config:
    """Extract the language model's settings from a config.json, as SGLang expects them."""
    config = full_config
    if isinstance(full_config.get("text_config"), dict):
        # Mistral 3 may say that it is tied, though its files have an `lm_head` of its own.
        may_tie = any(
            part.get("tie_word_embeddings") for part in (full_config, full_config["text_config"])
        )
        config = full_config["text_config"] | {"tie_word_embeddings": tied and may_tie}
        if "quantization_config" in full_config:
            config["quantization_config"] = full_config["quantization_config"]
    # Some families use the code of another model type.
    if runs_as := family_of(config.get("model_type")).runs_as:
        config = config | {"model_type": runs_as}
    # `auto_map` names code in the model's repository, which pxd never runs.
    kept = {name: value for name, value in config.items() if name != "auto_map"}
    # Quantization settings list modules by name, so those names change too.
    renamed: Config = json.loads(strip_language_model_prefix(json.dumps(kept)))
    return renamed


def strip_language_model_prefix(name: str) -> str:
    """Turn, for example, "model.language_model.norm.weight" into "model.norm.weight"."""
    return name.replace("language_model.", "")


def import_sglang() -> None:
    """Import SGLang without the code of its 250 models, which takes half a minute. Raises
    `ExecutorError` if it is missing or another release."""
    check_version()
    package = importlib.util.find_spec("sglang")
    if package is None or not package.submodule_search_locations:
        raise ExecutorError("SGLang is not installed")
    directory = Path(package.submodule_search_locations[0]) / "srt" / "models"
    os.environ[DISABLED_MODELS_ENV] = ",".join(path.stem for path in directory.glob("*.py"))
    # DeepGEMM would compile for a quarter of an hour at the first load, or later amid requests.
    os.environ.setdefault("SGLANG_ENABLE_JIT_DEEPGEMM", "0")
    import_quickly("sglang.srt.model_executor.model_runner")


def register_architecture(model_type: str, layers: range) -> None:
    """Make one of `ARCHITECTURES` known to SGLang, for a stage of `layers`, after
    `import_sglang`."""
    architecture = ARCHITECTURES[model_type]
    module = importlib.import_module(f"sglang.srt.models.{architecture.module}")
    model_class = with_stages(getattr(module, architecture.name))
    patches.declare_layer_range(model_class, layers)
    patches.register_model(model_class)
