"""Finds the special tokens of a GGUF file as llama.cpp does: by their types, ids and texts."""

from collections.abc import Mapping, Sequence

from pxd.models.config import MAX_TOKEN_BYTES, Config
from pxd.models.errors import ModelError
from pxd.models.formats.gguf import GgufHeader
from pxd.models.gguf.directory import read_metadata_value
from pxd.models.infill_templates import PREFIX, SUFFIX, find_fim_tokens

MAX_SPECIAL_TOKENS = 1 << 17
MAX_SPECIAL_CHARS = 4 << 20
"""The max length of all special tokens together."""

_END_OF_GENERATION = {
    "<|eot_id|>", "<|eom_id|>", "<|eot|>", "<|im_end|>", "<|ifm|im_end|>", "<|end|>", "<|return|>",
    "<|call|>", "<|calls|>", "<|flush|>", "<end_of_turn>", "<|endoftext|>", "<|end_of_text|>",
    "</s>", "<EOT>", "_<EOT>", "[EOT]", "[EOS]", "<end_of_utterance>", "<eos>", "<turn|>",
    "<|tool_response>", "<\uff5cend\u2581of\u2581sentence\uff5c>", "[e~[",
    # Padding, and the borders of files and repositories, in models that fill in code.
    "<|fim_pad|>", "<fim-pad>", "<fim_pad>", "<PAD>", "[PAD]", "<|fim_repo|>", "<|repo_name|>",
    "<fim-repo>", "<REPO>", "<reponame>", "<|file_sep|>",
}  # fmt: skip
"""llama.cpp knows these tokens by their text, so files need neither name nor mark them."""
# GGUF's token types.
_NORMAL = 1
_UNKNOWN = 2
_CONTROL = 3
_USER_DEFINED = 4
_SPECIAL_TYPES = (_UNKNOWN, _CONTROL, _USER_DEFINED)
_ROLE_KEYS = {"bos": "bos", "eos": "eos", "unk": "unknown", "pad": "padding", "sep": "seperator"}
"""GGUF's key for each of transformers' special tokens. "seperator" is how GGUF spells it."""
_FIM_KEYS = (("fim_pre", "fim_suf", "fim_mid"), ("prefix", "suffix", "middle"))
"""The keys of the prefix, suffix and middle tokens for fill-in-the-middle: in current files, and in
older ones."""


def read_special_tokens(header: GgufHeader, templates: str) -> tuple[Config, Config]:
    """Return the settings for tokenizer_config.json and generation_config.json. `templates` has the
    text of the chat templates and stop strings. Raises `ModelError`."""
    tokens = read_metadata_value(header, "tokenizer.ggml.tokens", list[str])
    token_types = read_metadata_value(
        header, "tokenizer.ggml.token_type", list[int], [_NORMAL] * len(tokens)
    )
    if len(token_types) < len(tokens):
        raise ModelError(f"it has {len(tokens)} tokens, but types for only {len(token_types)}")
    if max(map(len, tokens), default=0) > MAX_TOKEN_BYTES:
        raise ModelError(f"it has a token of more than {MAX_TOKEN_BYTES} bytes")
    vocab = {text: token for token, text in enumerate(tokens) if text in _END_OF_GENERATION}

    end_tokens = _find_end_tokens(vocab, token_types, templates)
    eos_ids = _read_token_ids(
        header, len(tokens), ("eos", "eot", "eom", "fim_pad", "fim_rep", "fim_sep")
    )
    eos_ids += sorted(vocab[text] for text in end_tokens)
    generation_config: Config = {"eos_token_id": list(dict.fromkeys(eos_ids))}

    # Prefer the fill-in-the-middle tokens of a known family to those that the file declares.
    fim_tokens = find_fim_tokens(tokens)
    if not fim_tokens:
        fim_tokens = _read_fim_tokens(header, tokens)
        if fim_tokens:
            prefix, suffix, middle = fim_tokens
            generation_config["infill_template"] = f"{prefix}{PREFIX}{suffix}{SUFFIX}{middle}"
    if header.metadata.array_length("tokenizer.ggml.suppress_tokens"):
        generation_config["suppress_tokens"] = True  # pxd only reports that it ignores them.

    vocab |= {text: token for token, text in enumerate(tokens) if text in fim_tokens}
    for text in (*end_tokens, *fim_tokens):
        token_types[vocab[text]] = _CONTROL
    return _build_tokenizer_config(header, tokens, token_types), generation_config


def _read_token_ids(header: GgufHeader, vocab_size: int, keys: Sequence[str]) -> list[int]:
    """Return the ids of tokens such as "eos". Like llama.cpp, skip missing and invalid ones."""
    values = (
        read_metadata_value(header, f"tokenizer.ggml.{key}_token_id", int, -1) for key in keys
    )
    return [token_id for token_id in values if 0 <= token_id < vocab_size]


def _find_end_tokens(
    vocab: Mapping[str, int], token_types: Sequence[int], templates: str
) -> set[str]:
    """Return the tokens that end generation, judging by their text."""
    end_tokens = _END_OF_GENERATION & vocab.keys()
    if end_tokens >= {"<|return|>", "<|call|>"} or end_tokens >= {"<|calls|>", "<|flush|>"}:
        end_tokens.discard("<|end|>")  # In these formats, it ends only one part of the output.
    if "</s>" in end_tokens and token_types[vocab["</s>"]] != _CONTROL and "</s>" not in templates:
        end_tokens.remove("</s>")  # In Gemma and Qwen, it is just an HTML tag.
    return end_tokens


def _read_fim_tokens(header: GgufHeader, tokens: Sequence[str]) -> tuple[str, ...]:
    """Return the prefix, suffix and middle tokens; nothing unless the file declares all three."""
    for keys in _FIM_KEYS:
        fim_ids = _read_token_ids(header, len(tokens), keys)
        if len(fim_ids) == len(keys):
            return tuple(tokens[token_id] for token_id in fim_ids)
    return ()


def _build_tokenizer_config(
    header: GgufHeader, tokens: Sequence[str], token_types: Sequence[int]
) -> Config:
    if sum(token_types.count(token_type) for token_type in _SPECIAL_TYPES) > MAX_SPECIAL_TOKENS:
        raise ModelError(f"it has more than {MAX_SPECIAL_TOKENS} special tokens")
    special = {
        token_id: text
        for token_id, text in enumerate(tokens)
        if token_types[token_id] in _SPECIAL_TYPES
    }
    if sum(map(len, special.values())) > MAX_SPECIAL_CHARS:
        raise ModelError(f"its special tokens have more than {MAX_SPECIAL_CHARS} characters")
    config: Config = {}
    for role, key in _ROLE_KEYS.items():
        for token_id in _read_token_ids(header, len(tokens), [key]):
            config[f"{role}_token"] = tokens[token_id]
    config["added_tokens_decoder"] = {
        token_id: {"content": text, "special": token_types[token_id] != _USER_DEFINED}
        for token_id, text in special.items()
    }
    return config
