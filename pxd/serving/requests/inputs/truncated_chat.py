"""Drops the oldest messages of a chat that exceeds the context, for Ollama's `truncate`."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from pxd.chat.tokenization.tokenizer import PromptTooLong
from pxd.serving.requests.generation import Message, Prompt, as_chat

EncodedT = TypeVar("EncodedT")


async def encode_with_truncation(
    encode: Callable[[Prompt, int], Awaitable[EncodedT]],
    max_tokens: int | None,
    prompt: Prompt,
    context: int,
) -> EncodedT:
    """Encode a chat, or as much of its end as fits.

    System messages and the last user message stay. Whole turns are dropped, as templates refuse a
    chat that begins with an answer, or has a tool's result without its call.

    Args:
        encode: Encodes a prompt within a context, or raises `PromptTooLong`.
        max_tokens: The request's limit on output tokens.

    Raises:
        PromptTooLong: The last turn alone is too long.
    """
    with suppress(PromptTooLong):
        return await encode(prompt, context)
    chat = as_chat(prompt)
    user_indices = [index for index, message in enumerate(chat) if message.role == "user"]
    last_user = max(user_indices, default=0)
    later_answers = [i for i in range(last_user, len(chat)) if chat[i].role == "assistant"]
    # Where the kept part may begin, in order: at a user message or, within the last turn's tool
    # calls, at an assistant message.
    starts = [0, *user_indices, *later_answers]

    def drop_before(start: int) -> tuple[Message, ...]:
        kept = (
            message
            for index, message in enumerate(chat[:start])
            if message.role == "system" or index == last_user
        )
        return *kept, *chat[start:]

    # Ollama shifts the context while it generates. pxd does not, so it reserves `max_tokens` for
    # the output, but at most a quarter of the context.
    prompt_budget = context - min(max_tokens or context, context // 4)
    # Binary search for the earliest start that fits.
    low, high = 0, len(starts) - 1
    while low < high:
        middle = (low + high) // 2
        try:
            await encode(drop_before(starts[middle]), prompt_budget)
            high = middle
        except PromptTooLong:
            low = middle + 1
    # If even the shortest chat exceeds the budget, it may use the reserve too.
    return await encode(drop_before(starts[low]), context)
