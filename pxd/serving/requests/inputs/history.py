"""Continues a conversation that a client holds as tokens, in the `context` of Ollama's API.

The history ends within the assistant's turn. Only the chat template knows what closes that turn and
opens the next, so the new turn is rendered after a stand-in for the history, which is then cut off.
Each request thus begins with the tokens of the last one, and finds them in the cache.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import accumulate

import msgspec

from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tokenization.tokenizer import PromptTooLong
from pxd.chat.tokenization.tokenizer_process import EncodedPrompt
from pxd.models.errors import ModelError
from pxd.request_options import Task
from pxd.serving.requests.generation import Generation, InvalidRequest, Message, Prompt, as_chat
from pxd.serving.requests.inputs.sampling_defaults import apply_modelfile

_END_OF_HISTORY = "endofhistory"
_STAND_IN = (Message("user", "Hello"), Message("assistant", _END_OF_HISTORY))


async def encode_after_history(
    encode: Callable[[Prompt, int], Awaitable[tuple[EncodedPrompt, Task]]],
    vocabulary: Vocabulary,
    generation: Generation,
    prompt: Prompt,
    context: int,
) -> tuple[EncodedPrompt, Task]:
    """Encode `generation.history`, and then `prompt`. Raises `PromptTooLong`, `InvalidRequest`."""
    history = list(generation.history)
    if history[-1] in vocabulary.eos:
        history.pop()  # The template closes the turn.
    # Shorten or refuse it before it is decoded, which takes far more memory than its ids.
    while len(history) >= context:
        if not generation.drops_oldest:
            raise PromptTooLong(len(history))
        _drop_older_half(history)
    prompt = apply_modelfile(prompt, vocabulary, is_first=False)
    chat = as_chat(prompt)

    async def render(*messages: Message) -> bytes:
        encoded, _ = await encode(messages, context)
        return b"".join(map(vocabulary.piece, encoded.tokens))

    while True:
        text = b"".join(map(vocabulary.piece, history))
        if chat:
            is_repeated = chat[0].role == "system" and await _is_in_force(chat[0], text, render)
            prompt = (*_STAND_IN, *(chat[1:] if is_repeated else chat))
        encoded, task = await encode(prompt, context)
        start = _find_new_turn(encoded.tokens, vocabulary, is_chat=bool(chat))
        tokens = history + encoded.tokens[start:]
        # As in a chat that is truncated, the output gets up to a quarter of the context.
        reserve = min(generation.max_tokens or context, context // 4)
        if not generation.drops_oldest or len(tokens) + reserve <= context or len(history) <= 1:
            break
        _drop_older_half(history)
    if len(tokens) >= context:
        raise PromptTooLong(len(tokens))
    shift = len(history) - start
    images = (msgspec.structs.replace(span, start=span.start + shift) for span in encoded.images)
    return EncodedPrompt(tokens, tuple(images), encoded.files), task


def _drop_older_half(history: list[int]) -> None:
    del history[1 : len(history) // 2 + 1]  # The first token may be BOS.


async def _is_in_force(
    system: Message, history: bytes, render: Callable[..., Awaitable[bytes]]
) -> bool:
    """Whether `system` is the history's latest system prompt. In doubt, it is repeated."""
    marker = _END_OF_HISTORY.encode()
    question = Message("user", _END_OF_HISTORY)
    # The system prompt with the markup around it: in a later turn, and at the beginning.
    later = b""
    with suppress(ModelError):  # Many templates take a system prompt only at the beginning.
        rendered = await render(*_STAND_IN, system, question)
        later = rendered.partition(marker)[2].rpartition(marker)[0]
    opening = later.partition(system.content.strip().encode() or later or marker)[0]
    if opening and opening in history:
        return history.startswith(later, history.rindex(opening))
    return history.startswith((await render(system, question)).rpartition(marker)[0])


def _find_new_turn(tokens: Sequence[int], vocabulary: Vocabulary, *, is_chat: bool) -> int:
    """Return the index of the first token after the stand-in, or for a plain text after BOS."""
    if not is_chat:
        return 1 if tokens[0] in vocabulary.control else 0
    pieces = [vocabulary.piece(token) for token in tokens]
    before, marker, _ = b"".join(pieces).partition(_END_OF_HISTORY.encode())
    if not marker:
        message = "context: this model's chat template leaves out earlier turns"
        raise InvalidRequest(message, param="context")
    return sum(1 for end in accumulate(map(len, pieces)) if end <= len(before + marker))
