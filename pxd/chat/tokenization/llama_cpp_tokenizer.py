"""Runs any tokenizer of a GGUF file with llama.cpp's vocabulary. No weights are read.

llama.cpp aborts on some damaged files, so never import this in the daemon.
"""

import ctypes
import os
from pathlib import Path
from typing import Any

from llama_cpp import llama_cpp
from transformers import AddedToken, PreTrainedTokenizer

from pxd.models.errors import ModelError

_llama: Any = llama_cpp
_LOG_LEVEL_ERROR = 4  # GGML_LOG_LEVEL_ERROR


class LlamaCppTokenizer(PreTrainedTokenizer):  # type: ignore[misc]
    """llama.cpp's tokenizer behind transformers' interface. Loading raises `ModelError`.

    `tokens` are the names of all tokens by their ids, and `added` those that are never split.
    """

    def __init__(self, file: Path, tokens: list[str], added: dict[int, AddedToken]) -> None:
        self._vocab = _llama.llama_model_get_vocab(_load_vocab_only(file))
        if _llama.llama_vocab_type(self._vocab) == _llama.LLAMA_VOCAB_TYPE_NONE:
            raise ModelError("it has no tokenizer")
        self._names = tokens
        self._ids = {name: token for token, name in enumerate(tokens)}
        self.pieces = [self._read_token_bytes(token) for token in range(len(tokens))]
        """The bytes of each token id. `token_pieces.build_piece_table` reads it."""
        # A sample shows which special tokens llama.cpp puts around a text.
        plain = self._encode("a")
        with_special = self._encode("a", add_special=True)
        start = with_special.index(plain[0]) if plain else len(with_special)
        self._prefix_ids = with_special[:start]
        self._suffix_ids = with_special[start + len(plain) :]
        self._adds_space = self._join_pieces(plain).startswith(" ")
        super().__init__(added_tokens_decoder=added)  # last, since it calls the methods below

    @property
    def vocab_size(self) -> int:
        return len(self._names)

    def get_vocab(self) -> dict[str, int]:
        return self._ids

    def tokenize(self, text: str, *, split_special_tokens: bool = False, **_: Any) -> list[str]:
        tokens = self._encode(text, parse_special=not split_special_tokens)
        return [self._names[token] for token in tokens]

    def build_inputs_with_special_tokens(
        self, token_ids_0: list[int], token_ids_1: list[int] | None = None
    ) -> list[int]:
        second = [] if token_ids_1 is None else token_ids_1 + self._suffix_ids
        return self._prefix_ids + token_ids_0 + self._suffix_ids + second

    def convert_tokens_to_string(self, tokens: list[str]) -> str:
        text = self._join_pieces([self._ids[name] for name in tokens])
        return text.removeprefix(" ") if self._adds_space else text

    def _convert_token_to_id(self, token: str) -> int | None:
        return self._ids.get(token)

    def _convert_id_to_token(self, index: int) -> str:
        return self._names[index]

    def _join_pieces(self, tokens: list[int]) -> str:
        return b"".join(self.pieces[token] for token in tokens).decode(errors="replace")

    def _encode(
        self, text: str, *, add_special: bool = False, parse_special: bool = True
    ) -> list[int]:
        data = text.encode()
        capacity = len(data) + 8  # an estimate: one token per byte, and a few special ones
        while True:
            tokens = (ctypes.c_int32 * capacity)()
            # `parse_special` turns the texts of control tokens into their ids.
            count = _llama.llama_tokenize(
                self._vocab, data, len(data), tokens, len(tokens), add_special, parse_special
            )
            if count >= 0:
                return list(tokens[:count])
            capacity = -count  # A negative result is the capacity that llama.cpp needs.

    def _read_token_bytes(self, token: int) -> bytes:
        capacity = 64
        while True:
            piece = ctypes.create_string_buffer(capacity)
            # The last arguments: strip no spaces, and print control tokens too.
            size = _llama.llama_token_to_piece(self._vocab, token, piece, len(piece), 0, True)
            if size >= 0:
                return piece.raw[:size]
            capacity = -size


def _load_vocab_only(file: Path) -> int:
    """Return a pointer to a `llama_model` without weights. Raises `ModelError`."""
    errors: list[str] = []

    def collect_error(level: int, text: bytes, _: object) -> None:
        if level == _LOG_LEVEL_ERROR:
            errors.append(text.decode(errors="replace").strip())

    parameters = _llama.llama_model_default_params()
    parameters.vocab_only = True
    # By default, llama.cpp asks each GPU for its free memory, and CUDA's context then takes some.
    no_devices = (ctypes.c_void_p * 1)()
    parameters.devices = ctypes.addressof(no_devices)
    # Save the log callback and restore it afterwards: an executor's process has its own.
    previous = _llama.llama_log_callback()
    data = ctypes.c_void_p()
    callback = _llama.llama_log_callback(collect_error)
    _llama._lib.llama_log_get(ctypes.byref(previous), ctypes.byref(data))
    _llama.llama_log_set(callback, None)
    try:
        model: int = _llama.llama_model_load_from_file(os.fsencode(file), parameters)
    finally:
        _llama.llama_log_set(previous, data)
    if not model:
        first_error = errors[0] if errors else ""
        # The first two parts say which function has failed.
        reason = first_error.split(": ", 2)[-1]
        raise ModelError(f"llama.cpp says: {reason[:300]}")
    return model
