from typing import Any

import pytest
from transformers import BertTokenizer

from pxd.chat.conversation import TextPair
from pxd.chat.embedding_inputs import InputTokens, encode_input
from pxd.models.errors import ModelError

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "b", "c"]
CLS, SEP, A, B, C = 2, 3, 5, 6, 7
TOKENIZER = BertTokenizer({word: index for index, word in enumerate(WORDS)}, do_lower_case=False)


def encode(text: str | TextPair, max_tokens: int = 8, **options: Any) -> InputTokens:
    options = {"truncate": True, "lowercase": False} | options
    return encode_input(TOKENIZER, text, max_tokens, **options)


def test_truncation_keeps_the_special_tokens_and_the_shorter_text() -> None:
    assert encode("b " + "a " * 100_000, 4).tokens == [CLS, B, A, SEP]
    assert encode(TextPair("a b", "c " * 50)) == InputTokens([CLS, A, B, SEP, C, C, C, SEP], 4)
    assert len(encode("a " * 7, truncate=False).tokens) == 9
    with pytest.raises(ModelError, match="no room"):
        encode("a", 2)


def test_encode_handles_empty_document_document_token_limit_and_lowercase() -> None:
    assert encode(TextPair("a", "")) == InputTokens([CLS, A, SEP, SEP], 3)
    assert encode(TextPair("a", "b c a", 2)).tokens == [CLS, A, SEP, B, C, SEP]
    assert encode("A", lowercase=True).tokens == [CLS, A, SEP]
