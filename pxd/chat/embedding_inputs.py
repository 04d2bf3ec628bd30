"""Tokenizes a text to embed, or a pair to rerank, as sentence-transformers does."""

from typing import Any

import msgspec

from pxd.chat.conversation import TextPair
from pxd.models.errors import ModelError

CHARACTERS_PER_TOKEN = 8
"""A generous estimate of how much text to tokenize. If it falls short, more is taken."""
CUT_MARGIN_TOKENS = 64
"""When a text is cut, this many tokens before the cut may differ from those of the whole text."""
EXACT_COUNT_CHARS = 1 << 14
"""Texts up to this length are tokenized whole, so that errors give their exact token count."""


class InputTokens(msgspec.Struct, frozen=True, tag="input-tokens"):
    tokens: list[int]
    second_segment: int = 0
    """The index of the first token of type 1, which marks a pair's document; 0 if there is none."""


def encode_input(
    tokenizer: Any, text: str | TextPair, max_tokens: int, *, truncate: bool, lowercase: bool
) -> InputTokens:
    """Encode a text or a pair with a transformers tokenizer.

    Truncation keeps the special tokens, and shortens the longer text of a pair. Without `truncate`,
    a result of more than `max_tokens` may be incomplete.

    Raises:
        ModelError: Truncating to `max_tokens` would leave no text.
    """
    parts = [text] if isinstance(text, str) else [text.query, text.document]
    if lowercase:
        parts = [part.lower() for part in parts]
    if isinstance(text, TextPair) and text.max_document_tokens:
        parts[1] = _truncate_to_tokens(tokenizer, parts[1], text.max_document_tokens)
    # Beside the special tokens, each text needs at least one token.
    if truncate and max_tokens < tokenizer.num_special_tokens_to_add(len(parts) > 1) + len(parts):
        raise ModelError(f"{max_tokens} tokens leave no room for any text")
    truncates_left = tokenizer.truncation_side == "left"
    kept = [
        _truncate_roughly(tokenizer, part, max_tokens, from_end=truncates_left) for part in parts
    ]
    limit = {"truncation": "longest_first", "max_length": max_tokens} if truncate else {}
    # As a batch, since an empty second text would otherwise count as none.
    encoding = tokenizer(*([part] for part in kept), **limit)
    [tokens] = encoding["input_ids"]
    [type_ids] = encoding.get("token_type_ids", [[]])
    second_segment = type_ids.index(1) if 1 in type_ids else 0
    return InputTokens(tokens, second_segment)


def _truncate_roughly(tokenizer: Any, text: str, max_tokens: int, *, from_end: bool = False) -> str:
    """Cut a huge text to a part with well over `max_tokens`, so that it is not tokenized whole."""
    num_chars = max(CHARACTERS_PER_TOKEN * (max_tokens + CUT_MARGIN_TOKENS), EXACT_COUNT_CHARS)
    while num_chars < len(text):
        part = text[-num_chars:] if from_end else text[:num_chars]
        if len(tokenizer.encode(part, add_special_tokens=False)) > max_tokens + CUT_MARGIN_TOKENS:
            return part
        num_chars *= 4
    return text


def _truncate_to_tokens(tokenizer: Any, text: str, max_tokens: int) -> str:
    """Return the beginning of `text` that its first `max_tokens` tokens cover."""
    part = _truncate_roughly(tokenizer, text, max_tokens)
    spans = tokenizer(part, add_special_tokens=False, return_offsets_mapping=True)["offset_mapping"]
    if len(spans) <= max_tokens:
        return part
    _, end_char = spans[max_tokens - 1]
    return part[:end_char]
