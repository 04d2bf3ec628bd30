"""Finds the files of a LoRA adapter, in a directory or on the hub. Blocks."""

import os
from pathlib import Path

from pxd.models.errors import ModelError
from pxd.models.hub.hugging_face import checked_directory, fetch_files, fetch_large, is_hub_id
from pxd.models.store.manifest import TOKENIZERS
from pxd.models.template_files import NAMED

CONFIG = "adapter_config.json"
# The adapter's weights, as the libraries PEFT and mlx-lm name them.
PEFT = "adapter_model.safetensors"
MLX = "adapters.safetensors"
BESIDE = (*TOKENIZERS, "*token*.json", "merges.txt", "chat_template*", NAMED)
"""Files that an adapter may have in place of the model's."""


def find_adapter(name: str) -> Path:
    """Return the directory of an adapter, fetched if it is on the hub. Raises `ModelError`."""
    if os.path.isabs(name) and os.path.isdir(name):
        directory = Path(name)
    elif is_hub_id(name):
        directory = fetch_files(name, (CONFIG, *BESIDE))
        # Download weights only from a repository that is an adapter.
        if (directory / CONFIG).is_file():
            fetch_large(name, directory, (PEFT, MLX))
    else:
        raise ModelError(
            f"{name!r} is not an adapter: it is neither a directory nor a Hugging Face ID"
        )
    checked_directory(directory)  # Raises for links that lead out of it.
    if not (directory / CONFIG).is_file():
        raise ModelError(f"{name} is not an adapter: it has no {CONFIG}")
    return directory


def files_of(adapter: Path) -> list[Path]:
    """List the adapter's configuration, weights, tokenizer and templates."""
    paths = {path for name in (CONFIG, PEFT, MLX, *BESIDE) for path in adapter.glob(name)}
    return sorted(path for path in paths if path.is_file())
