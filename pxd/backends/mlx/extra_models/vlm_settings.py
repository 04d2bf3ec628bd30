"""Prepares a model's settings for mlx-vlm's code.

`config.py` has already read them as transformers does. mlx-vlm follows the makers' first files
instead, which state some things that transformers' files only imply.
"""

from copy import deepcopy

from pxd.backends.mlx.config import get_text_config
from pxd.models.config import Config

FILE_SETTINGS = ("ple_storage",)
"""The settings by which mlx-vlm's chat models would open files that config.json names."""


def check_names_no_files(config: Config) -> None:
    """Raise `ValueError` if any part of `config` has one of `FILE_SETTINGS`."""
    for name, value in config.items():
        if name in FILE_SETTINGS and value:
            raise ValueError(f"its setting {name} names other files, which pxd never opens")
        if isinstance(value, dict):
            check_names_no_files(value)


def translate_settings(config: Config) -> Config:
    """Return a copy of `config` as mlx-vlm's `load_model` would pass it to a model."""
    config = deepcopy(config)
    # `load_model` overwrites this. Qwen4 would read weights from the directory that it names.
    config.pop("model_path", None)
    text = get_text_config(config)
    rope = text.get("rope_parameters") or {}
    if "mrope_section" in rope and not text.get("rope_scaling"):
        text["rope_scaling"] = rope  # Older models look for the sections there.
    if mlp_types := text.get("mlp_layer_types"):
        # If dense layers also come later, the files are refused for their tensors' names.
        text.setdefault("first_k_dense_replace", mlp_types.count("dense"))
    if text.get("model_type") == "flint":
        # Without this list, mlx-vlm would also rotate in the layers of full attention.
        layer_types = enumerate(text["layer_types"])
        full_layers = [index for index, kind in layer_types if kind == "full_attention"]
        if text.get("no_rope_layer_indices") is None:
            text["no_rope_layer_indices"] = full_layers
    if str(text.get("model_type")).startswith("lfm3"):
        # Its default rope is what transformers calls proportional.
        for layer_rope in rope.values():
            if layer_rope.get("rope_type") == "proportional" and layer_rope.get("factor", 1) == 1:
                layer_rope["rope_type"] = "default"
    config.setdefault("text_config", config.pop("llm_config", {}))
    config.setdefault("vision_config", {})
    config.setdefault("audio_config", {})
    return config
