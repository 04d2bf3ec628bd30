"""Tokenizes any kind of prompt: a chat, a text, token ids, or a text or pair to embed or rerank.

`tenant` is the id of the API key that the tokenizer's time is charged to.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager

from pxd.chat.images.image_cache import ImagesRefused
from pxd.chat.tokenization.chat_worker import Tokenize
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tokenization.tokenizer import OptionRefused, PromptTooLong
from pxd.chat.tokenization.tokenizer_process import (
    EncodedPrompt,
    TokenizerProcess,
    TokenizerStopped,
)
from pxd.cluster.plans import ModelPlan
from pxd.models.errors import ModelError
from pxd.request_options import Generate, Score, Task
from pxd.serving.requests.generation import (
    ContextExceeded,
    Generation,
    GenerationFailed,
    InvalidRequest,
    Message,
    Prompt,
    TextPair,
    as_chat,
)
from pxd.serving.requests.inputs.embedding import (
    encode_embedding_input,
)
from pxd.serving.requests.inputs.omitted_images import omit_images


async def encode_prompt(
    tokenizer: TokenizerProcess,
    model: ModelPlan,
    generation: Generation,
    tenant: str,
    prompt: Prompt,
    context: int,
) -> tuple[EncodedPrompt, Task]:
    """Return a prompt's tokens and task. Raises `PromptTooLong` if they exceed the `context`."""
    field = get_prompt_field(prompt, generation)
    ids = as_token_ids(prompt)
    task: Task = Generate()
    encoded = None
    # Only an encoder needs no position for output.
    max_tokens = context if tokenizer.vocabulary.embedding.encoder else context - 1
    if generation.embeds:
        tokens, task = await encode_embedding_input(
            tokenizer, prompt, generation, max_tokens, tenant
        )
    elif generation.suffix and isinstance(prompt, str):
        tokens = await tokenizer.encode_infill(prompt, generation.suffix, max_tokens, tenant=tenant)
    elif isinstance(prompt, str) and not generation.add_special_tokens:
        command = Tokenize([prompt], add_special=False, parse_special=True)
        tokens = await tokenizer.to_tokens(command, tenant=tenant)
        if len(tokens) > max_tokens:
            raise PromptTooLong(len(tokens))
    elif (text := as_chat_or_text(prompt)) is not None:
        options = generation.template_options
        tools = generation.tools
        encoded = await retry_without_refused_images(
            lambda filtered_prompt: tokenizer.encode(
                filtered_prompt, options, max_tokens, tools, tenant=tenant
            ),
            text,
        )
        tokens = encoded.tokens
    elif len(ids) > max_tokens:
        raise PromptTooLong(len(ids))
    else:
        tokens = ids
    if ids:  # The client sent token ids, which may be out of range.
        check_token_ids(model.name, tokenizer.vocabulary, field, tokens)
    if not tokens:
        raise InvalidRequest(f"{field}: it is empty", param=field)
    if generation.score_prompt:
        # Nothing predicts the first token, so it has no log probability.
        task = Score(tuple(tokens[1:]))
    return encoded or EncodedPrompt(tokens), task


async def retry_without_refused_images[ResultT](
    encode: Callable[[tuple[Message, ...] | str], Awaitable[ResultT]],
    prompt: tuple[Message, ...] | str,
) -> ResultT:
    """Encode a prompt without the images that the tokenizer refuses; see `omit_images`."""
    while True:
        try:
            return await encode(prompt)
        except ImagesRefused as error:
            messages = as_chat(prompt)
            prompt = omit_images(messages, error.reasons)
            if prompt == messages:
                raise


@contextmanager
def translate_tokenizer_errors(
    field: str, context: int, explain_limit: Callable[[], str] = lambda: ""
) -> Iterator[None]:
    """Convert the tokenizer's errors to those of a request. `explain_limit` explains the
    `context`."""
    try:
        yield
    except OptionRefused as error:
        raise InvalidRequest(str(error), param="chat_template_kwargs") from error
    except PromptTooLong as error:
        advice = explain_limit()
        if field in ("input", "documents"):
            advice += ' `"truncate": true` shortens it, as does `pxd set MODEL --truncate`.'
        raise ContextExceeded(error.tokens, context, advice.strip(), field) from error
    except TokenizerStopped as error:
        raise GenerationFailed(str(error)).caused_by("unknown") from error
    except ModelError as error:
        raise InvalidRequest(str(error), param=field) from error


def check_token_ids(model: str, vocabulary: Vocabulary, field: str, tokens: Iterable[int]) -> None:
    """Check that the model's tokenizer has these token ids. Raises `InvalidRequest`."""
    for token in tokens:
        if not vocabulary.has_token(token):
            raise InvalidRequest(
                f"{field}: {model} has no token {token}", param=field, code="unknown_token"
            )


def as_chat_or_text(prompt: Prompt) -> tuple[Message, ...] | str | None:
    """Return the prompt if it is a chat or a text, and otherwise None."""
    if isinstance(prompt, str):
        return prompt
    return as_chat(prompt) or None


def as_token_ids(prompt: Prompt) -> list[int]:
    """Return the prompt if it consists of token ids, and otherwise an empty list."""
    if not isinstance(prompt, tuple):
        return []
    return [part for part in prompt if isinstance(part, int)]


def get_prompt_field(prompt: Prompt, generation: Generation) -> str:
    """Return the name of the API field that holds the prompt, for errors."""
    if isinstance(prompt, TextPair):
        return "documents"
    if as_chat(prompt):
        return "messages"
    return "input" if generation.embeds else "prompt"
