"""Finds the files of a LoRA adapter, in a directory or on the hub. Blocks."""

import os
from pathlib import Path

from pxd.models.errors import ModelError
from pxd.models.hub.hugging_face import (
    check_untrusted_directory,
    fetch_files,
    fetch_large_files,
    is_hub_id,
)
from pxd.models.store.manifest import TOKENIZER_PATTERNS
from pxd.models.template_files import NAMED_TEMPLATES_GLOB

ADAPTER_CONFIG = "adapter_config.json"
# The adapter's weights, as the libraries PEFT and mlx-lm name them.
PEFT_WEIGHTS = "adapter_model.safetensors"
MLX_WEIGHTS = "adapters.safetensors"
TOKENIZER_OVERRIDES = (
    *TOKENIZER_PATTERNS,
    "*token*.json",
    "merges.txt",
    "chat_template*",
    NAMED_TEMPLATES_GLOB,
)
"""Files that an adapter may have in place of the model's."""


def find_adapter(name: str) -> Path:
    """Return the directory of an adapter, fetched if it is on the hub. Raises `ModelError`."""
    if os.path.isabs(name) and os.path.isdir(name):
        directory = Path(name)
    elif is_hub_id(name):
        directory = fetch_files(name, (ADAPTER_CONFIG, *TOKENIZER_OVERRIDES))
        # Download weights only from a repository that is an adapter.
        if (directory / ADAPTER_CONFIG).is_file():
            fetch_large_files(name, directory, (PEFT_WEIGHTS, MLX_WEIGHTS))
    else:
        raise ModelError(
            f"{name!r} is not an adapter: it is neither a directory nor a Hugging Face ID"
        )
    check_untrusted_directory(directory)  # Raises for links that lead out of it.
    if not (directory / ADAPTER_CONFIG).is_file():
        raise ModelError(f"{name} is not an adapter: it has no {ADAPTER_CONFIG}")
    return directory


def list_adapter_files(adapter: Path) -> list[Path]:
    """List the adapter's configuration, weights, tokenizer and templates."""
    paths = {
        path
        for name in (ADAPTER_CONFIG, PEFT_WEIGHTS, MLX_WEIGHTS, *TOKENIZER_OVERRIDES)
        for path in adapter.glob(name)
    }
    return sorted(path for path in paths if path.is_file())
