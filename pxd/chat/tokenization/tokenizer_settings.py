"""Keeps a tokenizer's settings from naming files.

transformers passes each setting to the tokenizer's class, and many classes open a string as a path.

A model from a stranger could use that to read any file of this machine. So before loading, known
harmless paths are unset, and any other setting that looks like a path makes pxd refuse the model.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from pxd.bounds import DECODE_ERRORS
from pxd.models.config import Config, file_reference_error, read_json
from pxd.models.errors import ModelError
from pxd.text import TextError, decode_utf8

_STALE_PATH_KEYS = {
    "added_tokens_file", "cache_dir", "full_tokenizer_file", "merges_file", "name_or_path",
    "special_tokens_map_file", "tokenizer_file", "vocab_file",
}  # fmt: skip
"""Old releases of transformers saved the paths on the makers' machine under these names."""
# Settings whose value is opened as a path, and those whose value is only a token's text.
_PATH_KEY = re.compile(r"(^|_)(vocab|merges|files?|path|dir|spm|dic|option|init_inputs)$")
_TOKEN_KEY = re.compile(r"_tokens?(_decoder)?$")
# `RagTokenizer` and `AutoTokenizer` load further tokenizers.
_TOKENIZER_CLASS = re.compile(r"(?!Rag|Auto)\w*(Tokenizer|Backend)")


def build_safe_load_options(directory: Path) -> dict[str, None]:
    """Return the `from_pretrained` options that confine the tokenizer to `directory`.

    Raises:
        ModelError: A setting names another file, or a class that may read one.
    """
    config = _read_if_present(directory / "config.json")
    settings = _read_if_present(directory / "tokenizer_config.json")
    tokens = _read_if_present(directory / "special_tokens_map.json")
    used = {key: value for key, value in settings.items() if key not in _STALE_PATH_KEYS}
    # transformers merges special_tokens_map.json into the settings, over the options.
    for name, values in (("tokenizer_config.json", used), ("special_tokens_map.json", tokens)):
        for keys, text in _walk_strings(values):
            if _is_path(keys, text):
                raise file_reference_error(directory / name, ".".join(keys))
    _check_vocabulary(directory / "tokenizer.json")
    _check_class(directory / "config.json", config)
    _check_class(directory / "tokenizer_config.json", settings)
    keys_to_unset = settings.keys() & (_STALE_PATH_KEYS - {"name_or_path"})
    return dict.fromkeys(keys_to_unset)  # None overrides the stored path.


def _read_if_present(path: Path) -> Config:
    return read_json(path) if path.is_file() else {}


def _walk_strings(settings: Config) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield each string with the keys that lead to it."""
    stack: list[tuple[tuple[str, ...], Any]] = [((), settings)]
    while stack:
        keys, value = stack.pop()
        if isinstance(value, dict):
            stack += (((*keys, key), child) for key, child in value.items())
        elif isinstance(value, list):
            stack += ((keys, child) for child in value)
        elif isinstance(value, str) and value:
            yield keys, value


def _is_path(keys: tuple[str, ...], text: str) -> bool:
    """Whether the setting at the nested `keys` may be opened as a file."""
    if any(map(_PATH_KEY.search, keys)):
        return True
    # For settings that later releases of transformers may add.
    is_token = _TOKEN_KEY.search(keys[0])
    return not is_token and "/" in text and os.path.exists(text) and not os.path.isdir(text)


class _Model(msgspec.Struct):
    """The `model` of tokenizer.json. `Raw` leaves its large values undecoded."""

    vocab: msgspec.Raw = msgspec.Raw()
    merges: msgspec.Raw = msgspec.Raw()


class _Tokenizer(msgspec.Struct):
    model: _Model = msgspec.field(default_factory=_Model)


def _check_vocabulary(path: Path) -> None:
    """Raise `ModelError` if tokenizer.json has a string, and so a path, as vocab or merges."""
    if not path.is_file():
        return
    try:
        model = msgspec.json.decode(decode_utf8(path.read_bytes()), type=_Tokenizer).model
    except TextError as error:
        raise ModelError(f"{path}: {error}") from error
    except (*DECODE_ERRORS, OSError) as error:
        raise ModelError(f"{path} cannot be loaded; pull it again: {error}") from error
    for key, value in msgspec.structs.asdict(model).items():
        if bytes(memoryview(value)[:1]) == b'"':  # Raw JSON that begins with a quote is a string.
            raise file_reference_error(path, f"model.{key}")


def _check_class(path: Path, settings: Config) -> None:
    """Raise `ModelError` if `tokenizer_class` names a class that is not a plain tokenizer.

    transformers accepts any of its classes there, even those that load further models.
    """
    import transformers

    is_rag = settings.get("model_type") == "rag"
    name = "RagTokenizer" if is_rag else str(settings.get("tokenizer_class"))
    name = re.sub(r"(Fast)+$", "", name[:200])
    # `dir(transformers)` takes quadratic time: a tenth of a second.
    names = {*transformers.__all__, *vars(transformers)}
    if not _TOKENIZER_CLASS.fullmatch(name) and {name, f"{name}Fast"} & names:
        raise ModelError(
            f"{path} asks for {name}, which is not a plain tokenizer and may read other files: "
            "correct its `tokenizer_class`, or choose another model"
        )
