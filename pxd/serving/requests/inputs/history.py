"""Continues a conversation that a client holds as tokens, in the `context` of Ollama's API.

The history ends within the assistant's turn. Only the chat template knows what closes that turn and
opens the next, so the new turn is rendered after a stand-in for the history, which is then cut off.
Each request thus begins with the tokens of the last one, and finds them in the cache.
"""

from collections.abc import Awaitable, Callable, Sequence
from itertools import accumulate

import msgspec

from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tokenization.tokenizer import PromptTooLong
from pxd.chat.tokenization.tokenizer_process import EncodedPrompt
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
    while True:
        encoded, task = await encode(_after_stand_in(prompt, history, vocabulary), context)
        start = _find_new_turn(encoded.tokens, vocabulary, is_chat=bool(as_chat(prompt)))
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


def _after_stand_in(prompt: Prompt, history: Sequence[int], vocabulary: Vocabulary) -> Prompt:
    """Put the stand-in before a chat. A system prompt is repeated only if the history lacks it."""
    chat = as_chat(prompt)
    if not chat:
        return prompt
    first, *rest = chat
    if first.role == "system":
        text = b"".join(map(vocabulary.piece, history))
        if first.content.strip().encode() in text:
            return *_STAND_IN, *rest
    return *_STAND_IN, *chat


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
