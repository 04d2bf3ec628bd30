"""Checks and loads a model's tokenizer, from a directory or a GGUF file."""

import os
from pathlib import Path
from typing import Any

from pxd.chat.tokenization.tokenizer_settings import build_safe_load_options
from pxd.models.config import read_json
from pxd.models.errors import ModelError
from pxd.models.file_patterns import TOKENIZER_PATTERNS
from pxd.models.formats.safetensors import reject_lfs_pointer
from pxd.models.gguf.directory import is_gguf
from pxd.patches import cache_transformers_index

_COMPANION_FILES = ("*.json", "*.jinja", "merges.txt")


def check_tokenizer(path: Path) -> None:
    """Raises `ModelError` if a model directory has no tokenizer, or only Git LFS pointers.

    For some models, transformers would make up an empty one.
    """
    for pattern in (*TOKENIZER_PATTERNS, *_COMPANION_FILES):
        for file in path.glob(pattern):
            reject_lfs_pointer(file)
    if not is_gguf(path) and not any(any(path.glob(pattern)) for pattern in TOKENIZER_PATTERNS):
        raise ModelError(
            f"{path} has no tokenizer; copy tokenizer.json and tokenizer_config.json there from "
            "the original model"
        )


def has_remote_code(path: Path) -> bool:
    """Whether a model has remote code for its tokenizer. Raises `ModelError`."""
    config = path / "tokenizer_config.json"
    auto_map = read_json(config).get("auto_map") if config.is_file() else None
    return isinstance(auto_map, list) or (
        isinstance(auto_map, dict) and "AutoTokenizer" in auto_map
    )


def load_tokenizer(path: Path, *, run_code: bool) -> Any:
    check_tokenizer(path)
    if has_remote_code(path) and not run_code and not (path / "tokenizer.json").is_file():
        # For some models, transformers would make up another one.
        raise ModelError(
            f"the tokenizer in {path} is custom code, which is not allowed to run here"
        )
    # Without this, the import warns about frameworks that are not needed here.
    os.environ.setdefault("TRANSFORMERS_VERBOSITY", "error")
    if is_gguf(path):
        return _load_from_gguf(path)
    from huggingface_hub.errors import StrictDataclassError
    from transformers import AutoTokenizer, PreTrainedConfig

    safe_options = build_safe_load_options(path)

    def load(**options: Any) -> Any:
        return AutoTokenizer.from_pretrained(
            str(path), trust_remote_code=run_code, local_files_only=True, **safe_options, **options
        )

    try:
        try:
            return load()
        except StrictDataclassError:
            # transformers rejects the model's configuration, but the tokenizer may still load.
            return load(config=PreTrainedConfig.from_pretrained(str(path), local_files_only=True))
    except Exception as error:
        # Tokenizers from any maker run here, and a bad one must not end the daemon.
        text = " ".join(str(error).split())
        raise ModelError(
            f"the tokenizer in {path} cannot be loaded; pull it again or copy the original "
            f"model's tokenizer there: {text}"
        ) from error


def _load_from_gguf(path: Path) -> Any:
    cache_transformers_index()  # llama.cpp's executor has not done that.
    from pxd.chat.tokenization.gguf_tokenizer import load_gguf_tokenizer

    try:
        return load_gguf_tokenizer(path)
    except Exception as error:
        reason = error if isinstance(error, ModelError) else f"it is damaged: {error!r:.300}"
        raise ModelError(f"the tokenizer in its GGUF file cannot be loaded: {reason}") from error
