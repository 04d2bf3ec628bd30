"""Checks that a model can do what a request asks for, and tokenises texts to embed or to rerank."""

from collections.abc import Collection
from functools import partial

from msgspec.structs import replace

from pxd.chat.embedding_inputs import InputTokens
from pxd.chat.tokenizer import MAX_TOKENS, PromptTooLong
from pxd.chat.tokenizer_process import TokenizerProcess
from pxd.models.pooling import EmbeddingConfig
from pxd.planning.model import EncoderTask, encoder_of
from pxd.serving.requests.generation import Generation, InvalidRequest, Prompt, TextPair
from pxd.wire import Embed, EncoderPass, Task

_USES: dict[EncoderTask, str] = {
    "": "generates text",
    "embedding": "is an embedding model, for /v1/embeddings and /api/embed",
    "rerank": "is a reranker, for /v1/rerank",
}
_CANNOT: dict[EncoderTask, str] = {
    "": "It cannot chat or generate text",
    "embedding": "It does not support embeddings",
    "rerank": "pxd reranks only with encoders, such as BAAI/bge-reranker-v2-m3",
}


def task_asked(prompt: Prompt, generation: Generation) -> EncoderTask:
    """The kind of encoder that a request is for; empty if it asks for text."""
    return "rerank" if isinstance(prompt, TextPair) else "embedding" if generation.embeds else ""


def check_task(model: str, task: EncoderTask, asked: EncoderTask) -> None:
    """Raises `InvalidRequest` unless a model that is made for `task` can do what is `asked`."""
    if task != asked and (task, asked) != ("", "embedding"):
        raise InvalidRequest(
            f"{model} {_USES[task]}. {_CANNOT[asked]}; choose another model",
            param="model",
            code="model_not_supported",
        )


def check_capability(model: str, capabilities: Collection[str], asked: str) -> None:
    """Like `check_task`, for a model on disk, so that it is not loaded in vain."""
    if capabilities and asked:
        check_task(model, encoder_of(capabilities), encoder_of([asked]))


def check_embedding(model: str, embedding: EmbeddingConfig, generation: Generation) -> None:
    """Raises `InvalidRequest` for embeddings that cannot be had."""
    if embedding.flaw:
        raise InvalidRequest(
            f"{model} does not support embeddings: {embedding.flaw}", param="model"
        )
    if generation.prompt_name and generation.prompt_name not in embedding.prompts:
        known = ", ".join(filter(None, embedding.prompts))[:200] or "none"
        raise InvalidRequest(f"prompt_name: the prompts of {model}: {known}", param="prompt_name")
    size, dimensions = embedding.size, generation.dimensions
    if dimensions is None or dimensions == size:
        return
    if not embedding.shortens or size is None or dimensions > size:
        others = "longer ones" if embedding.shortens else "others"
        raise InvalidRequest(
            f"dimensions: {model} gives vectors of {size} dimensions, and no {others}",
            param="dimensions",
        )


async def encode_embedded(
    chat: TokenizerProcess, prompt: Prompt, generation: Generation, max_tokens: int, tenant: str
) -> tuple[list[int], Task]:
    """The tokens and the task of a request that `embeds`. `max_tokens` is the model's limit.

    Raises `PromptTooLong`, and what `TokenizerProcess.encode` raises.
    """
    embedding, truncate = chat.vocabulary.embedding, bool(generation.truncate)
    # A decoder's context can be longer than the texts that its makers embed.
    max_tokens = min(max_tokens, embedding.max_tokens or max_tokens)
    max_tokens = min(max_tokens, generation.truncate or max_tokens)
    prefix = embedding.prompts.get(generation.prompt_name, "")
    if isinstance(prompt, tuple):
        ids = [token for token in prompt if isinstance(token, int)]
        opening, closing = await _special_tokens(chat, tenant)
        _check_own_ids(ids, opening, closing)
        if len(ids) > max_tokens:
            if not truncate:
                raise PromptTooLong(len(ids))
            # As in a text that is truncated, the closing special tokens stay.
            ids[max(0, max_tokens - len(closing)) :] = closing
        found = InputTokens(ids)
    else:
        text = prefix + prompt if isinstance(prompt, str) else _prefixed(prefix, prompt)
        found = await chat.encode_input(text, max_tokens, truncate=truncate, tenant=tenant)
    encoder_pass = EncoderPass(found.second_segment, generation.raw_score)
    task = encoder_pass if embedding.encoder else Embed(embedding.pooling)
    return found.tokens[:max_tokens], task


async def _special_tokens(chat: TokenizerProcess, tenant: str) -> tuple[list[int], list[int]]:
    """The tokens that the model's tokenizer puts before each text, and those after it."""
    encode = partial(chat.encode_input, truncate=False, tenant=tenant)
    added, sample = (await encode("", MAX_TOKENS)).tokens, (await encode("a", MAX_TOKENS)).tokens
    before = max(count for count in range(len(added) + 1) if added[:count] == sample[:count])
    return added[:before], added[before:]


def _check_own_ids(ids: list[int], opening: list[int], closing: list[int]) -> None:
    """Some clients send the ids of OpenAI's tokenizer, whose embeddings would mean nothing. Only
    the special tokens around a text show that ids are the model's own."""
    if not opening and not closing:
        why = "this model has no special tokens by which pxd could recognise its token ids"
    elif ids[: len(opening)] != opening:
        why = f"this model's token ids begin with {opening}, so these come from another tokenizer"
    elif ids[len(ids) - len(closing) :] != closing:
        why = f"this model's token ids end with {closing}, so these come from another tokenizer"
    else:
        return
    raise InvalidRequest(
        f"input: {why}; send texts. In LangChain, set check_embedding_ctx_length=False",
        param="input",
    )


def _prefixed(prefix: str, pair: TextPair) -> TextPair:
    return replace(pair, query=prefix + pair.query)
