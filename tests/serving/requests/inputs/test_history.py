"""Ollama's `context`, where it is very long, or the template is strict."""

import tracemalloc
from unittest.mock import AsyncMock

import pytest

from pxd.bounds import MAX_CONTEXT
from pxd.chat.conversation import Message
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tokenization.tokenizer import PromptTooLong
from pxd.chat.tokenization.tokenizer_process import EncodedPrompt
from pxd.models.errors import ModelError
from pxd.serving.requests.generation import Generation
from pxd.serving.requests.inputs.history import encode_after_history

VOCABULARY = Vocabulary([b"<s>", b" " * 128, b"endofhistory", b"Hi"])
HISTORY = (0, *[1] * (MAX_CONTEXT - 1))
CHAT = (Message("system", "Be brief."), Message("user", "Hi"))


async def test_a_huge_history_is_cut_before_it_is_decoded():
    encode = AsyncMock(return_value=(EncodedPrompt([0, 2, 3], (), ()), None))
    generation = Generation(history=HISTORY, drops_oldest=True)
    tracemalloc.start()
    try:
        encoded, _ = await encode_after_history(encode, VOCABULARY, generation, CHAT, 1000)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert encoded.tokens == [0, *[1] * 511, 3]
    assert peak < 32 * len(HISTORY)


async def test_without_truncation_it_is_refused_unread():
    encode = AsyncMock()
    with pytest.raises(PromptTooLong):
        await encode_after_history(encode, VOCABULARY, Generation(history=HISTORY), CHAT, 1000)
    encode.assert_not_called()


async def test_a_template_that_wants_the_system_prompt_first_can_continue():
    async def encode(chat, _):
        if any(message.role == "system" for message in chat[1:]):
            raise ModelError("System message must be at the beginning.")
        text = "".join(f"<{message.role}>{message.content}" for message in chat)
        return EncodedPrompt(list(text.encode()), (), ()), None

    vocabulary = Vocabulary([bytes([byte]) for byte in range(256)])
    history = b"<system>Be brief.<user>Who?<assistant>Me."
    generation = Generation(history=tuple(history))
    encoded, _ = await encode_after_history(encode, vocabulary, generation, CHAT, 1000)
    assert bytes(encoded.tokens) == history + b"<user>Hi"
