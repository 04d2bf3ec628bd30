"""Drops the oldest messages of a chat that exceeds the context, for Ollama's `truncate`."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from pxd.chat.tokenizer import PromptTooLong
from pxd.serving.requests.generation import Message, Prompt, as_chat

EncodedT = TypeVar("EncodedT")


async def encode_newest(
    encode: Callable[[Prompt, int], Awaitable[EncodedT]],
    max_tokens: int | None,
    prompt: Prompt,
    context: int,
) -> EncodedT:
    """Encode a chat, or as much of its end as fits. `encode` gets a prompt and a context in tokens,
    and raises `PromptTooLong`; so does this if the last turn alone is too long.

    System messages and the last user message stay. Templates refuse a chat that begins with an
    answer, or has a tool's result without its call, so whole turns go.
    """
    with suppress(PromptTooLong):
        return await encode(prompt, context)
    chat = as_chat(prompt)
    users = [at for at, message in enumerate(chat) if message.role == "user"]
    asked = max(users, default=0)
    starts = [0, *users, *(at for at in range(asked, len(chat)) if chat[at].role == "assistant")]

    def since(start: int) -> tuple[Message, ...]:
        kept = (
            each for at, each in enumerate(chat[:start]) if each.role == "system" or at == asked
        )
        return *kept, *chat[start:]

    # Ollama shifts the context while it answers. pxd does not, so the answer needs room.
    shorter = context - min(max_tokens or context, context // 4)
    low, high = 0, len(starts) - 1
    while low < high:
        middle = (low + high) // 2
        try:
            await encode(since(starts[middle]), shorter)
            high = middle
        except PromptTooLong:
            low = middle + 1
    return await encode(since(starts[low]), context)
