"""Checks that a model can do what a request asks for, and tokenizes texts to embed or to rerank.

An `EncoderTask` is "embedding", "rerank", or "" for text generation. It describes both what a model
is made for and what a request asks. The two must match, except that a text model in safetensors can
also embed. One in GGUF cannot, as with `llama-server`: some architectures abort llama.cpp.
"""

from collections.abc import Collection
from functools import partial

from msgspec.structs import replace

from pxd.chat.embedding_inputs import InputTokens
from pxd.chat.tokenization.tokenizer import MAX_TOKENS, PromptTooLong
from pxd.chat.tokenization.tokenizer_process import TokenizerProcess
from pxd.models.pooling import EmbeddingConfig
from pxd.planning.model import EncoderTask, encoder_task_from_capabilities
from pxd.request_options import Embed, EncoderPass, Task
from pxd.serving.requests.generation import Generation, InvalidRequest, Prompt, TextPair

_MODEL_PURPOSES: dict[EncoderTask, str] = {
    "": "generates text",
    "embedding": "is an embedding model, for /v1/embeddings and /api/embed",
    "rerank": "is a reranker, for /v1/rerank",
}
_REFUSALS: dict[EncoderTask, str] = {
    "": "It cannot chat or generate text",
    "embedding": "It does not support embeddings",
    "rerank": "pxd reranks only with encoders, such as BAAI/bge-reranker-v2-m3",
}


def get_requested_task(prompt: Prompt, generation: Generation) -> EncoderTask:
    """Return the kind of encoder that a request needs; empty if the request asks for text."""
    if isinstance(prompt, TextPair):
        return "rerank"
    return "embedding" if generation.embeds else ""


def check_task(model: str, task: EncoderTask, requested: EncoderTask, *, is_gguf: bool) -> None:
    """Check that a model made for `task` can do what is `requested`. Raises `InvalidRequest`."""
    embeds_with_decoder = task == "" and requested == "embedding" and not is_gguf
    if task != requested and not embeds_with_decoder:
        raise InvalidRequest(
            f"{model} {_MODEL_PURPOSES[task]}. {_REFUSALS[requested]}; choose another model",
            param="model",
            code="model_not_supported",
        )


def check_capability(
    model: str, capabilities: Collection[str], requested: str, *, is_gguf: bool
) -> None:
    """Like `check_task`, for a model on disk, so that it is not loaded in vain.

    Empty `capabilities` are unknown, and pass.
    """
    if capabilities and requested:
        check_task(
            model,
            encoder_task_from_capabilities(capabilities),
            encoder_task_from_capabilities([requested]),
            is_gguf=is_gguf,
        )


def check_embedding(model: str, embedding: EmbeddingConfig, generation: Generation) -> None:
    """Check that the model can give the requested embeddings. Raises `InvalidRequest`."""
    if embedding.unsupported_reason:
        raise InvalidRequest(
            f"{model} does not support embeddings: {embedding.unsupported_reason}", param="model"
        )
    prompt_name = generation.embedding.prompt_name
    if prompt_name and prompt_name not in embedding.prompts:
        known = ", ".join(filter(None, embedding.prompts))[:200] or "none"
        raise InvalidRequest(f"prompt_name: the prompts of {model}: {known}", param="prompt_name")
    size = embedding.size
    dimensions = generation.embedding.dimensions
    if dimensions is None or dimensions == size:
        return
    # Only Matryoshka embeddings stay meaningful when they are truncated.
    if not embedding.is_truncatable or size is None or dimensions > size:
        others = "longer ones" if embedding.is_truncatable else "others"
        raise InvalidRequest(
            f"dimensions: {model} gives vectors of {size} dimensions, and no {others}",
            param="dimensions",
        )


async def encode_embedding_input(
    tokenizer: TokenizerProcess,
    prompt: Prompt,
    generation: Generation,
    max_tokens: int,
    tenant: str,
) -> tuple[list[int], Task]:
    """Return the tokens and the task for an embedding or a rerank, within the model's `max_tokens`.

    Raises `PromptTooLong`, and what `TokenizerProcess.encode` raises.
    """
    embedding = tokenizer.vocabulary.embedding
    truncate = bool(generation.embedding.truncate)
    # A decoder's context can be longer than the texts that its makers embed.
    if embedding.max_tokens:
        max_tokens = min(max_tokens, embedding.max_tokens)
    if generation.embedding.truncate:
        max_tokens = min(max_tokens, generation.embedding.truncate)
    prefix = embedding.prompts.get(generation.embedding.prompt_name, "")
    if isinstance(prompt, tuple):  # The client sent token ids.
        ids = [token for token in prompt if isinstance(token, int)]
        leading_ids, trailing_ids = await _detect_special_tokens(tokenizer, tenant)
        _check_ids_match_tokenizer(ids, leading_ids, trailing_ids)
        if len(ids) > max_tokens:
            if not truncate:
                raise PromptTooLong(len(ids))
            # As in a text that is truncated, the closing special tokens stay.
            ids[max(0, max_tokens - len(trailing_ids)) :] = trailing_ids
        encoded = InputTokens(ids)
    else:
        text = prefix + prompt if isinstance(prompt, str) else _add_query_prefix(prefix, prompt)
        encoded = await tokenizer.encode_input(text, max_tokens, truncate=truncate, tenant=tenant)
    encoder_pass = EncoderPass(encoded.second_segment, generation.embedding.raw_score)
    task = encoder_pass if embedding.encoder else Embed(embedding.pooling)
    return encoded.tokens[:max_tokens], task


async def _detect_special_tokens(
    tokenizer: TokenizerProcess, tenant: str
) -> tuple[list[int], list[int]]:
    """Return the tokens that the model's tokenizer puts before each text, and those after it."""
    encode = partial(tokenizer.encode_input, truncate=False, tenant=tenant)
    # For BERT, "" gives [CLS] [SEP] and "a" gives [CLS] a [SEP]. Their common prefix is [CLS].
    special = (await encode("", MAX_TOKENS)).tokens
    sample = (await encode("a", MAX_TOKENS)).tokens
    num_leading = 0
    for special_id, sample_id in zip(special, sample, strict=False):
        if special_id != sample_id:
            break
        num_leading += 1
    return special[:num_leading], special[num_leading:]


def _check_ids_match_tokenizer(
    ids: list[int], leading_ids: list[int], trailing_ids: list[int]
) -> None:
    """Check that token ids come from the model's tokenizer. Raises `InvalidRequest`.

    Some clients send the ids of OpenAI's tokenizer, whose embeddings would mean nothing. Only the
    special tokens around a text tell the two apart.
    """
    if not leading_ids and not trailing_ids:
        why = "this model has no special tokens by which pxd could recognise its token ids"
    elif ids[: len(leading_ids)] != leading_ids:
        why = (
            f"this model's token ids begin with {leading_ids}, so these come from another tokenizer"
        )
    elif ids[len(ids) - len(trailing_ids) :] != trailing_ids:
        why = (
            f"this model's token ids end with {trailing_ids}, so these come from another tokenizer"
        )
    else:
        return
    raise InvalidRequest(
        f"input: {why}; send texts. In LangChain, set check_embedding_ctx_length=False",
        param="input",
    )


def _add_query_prefix(prefix: str, pair: TextPair) -> TextPair:
    return replace(pair, query=prefix + pair.query)
