"""Serves POST /v1/embeddings and Ollama's embedding endpoints."""

import base64
import time
from array import array
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.dialects.base import ApiDialect, ApiRequest, Choice, ResponseFormatter
from pxd.api.dialects.completions import Texts, prompts_of
from pxd.api.fields import Label, decode_body
from pxd.serving.requests.generation import Generation
from pxd.wire import Name

Dimensions = Annotated[int, Meta(ge=1, lt=1 << 31)]


class EmbeddingRequest(msgspec.Struct, kw_only=True):
    input: Texts
    model: Name | None = None
    encoding_format: Literal["float", "base64"] | None = None
    dimensions: Dimensions | None = None
    user: Label | None = None


class EmbedRequest(msgspec.Struct, kw_only=True):
    """Ollama's. It would truncate texts that are too long; here they are refused."""

    input: Texts
    model: Name
    dimensions: Dimensions | None = None


class OldEmbeddingsRequest(msgspec.Struct, kw_only=True):
    """What older clients of Ollama send, for one text."""

    prompt: str
    model: Name


def dialect() -> ApiDialect:
    return ApiDialect(
        {"/v1/embeddings": read, "/api/embed": read_embed, "/api/embeddings": read_old_embeddings}
    )


def read(body: bytes) -> tuple[ApiRequest, ResponseFormatter]:
    """Raises `InvalidRequest`."""
    request = decode_body(body, EmbeddingRequest)
    parsed = _embedding_request(
        request.model, request.input, request.dimensions, request.user or ""
    )
    return parsed, EmbeddingFormatter(packed=request.encoding_format == "base64")


def read_embed(body: bytes) -> tuple[ApiRequest, ResponseFormatter]:
    """Raises `InvalidRequest`."""
    request = decode_body(body, EmbedRequest)
    return _embedding_request(request.model, request.input, request.dimensions), EmbedFormatter()


def read_old_embeddings(body: bytes) -> tuple[ApiRequest, ResponseFormatter]:
    """Raises `InvalidRequest`."""
    request = decode_body(body, OldEmbeddingsRequest)
    return _embedding_request(request.model, request.prompt), OldEmbeddingsFormatter()


def _embedding_request(
    model: str | None, texts: Texts, dimensions: int | None = None, user: str = ""
) -> ApiRequest:
    return ApiRequest(
        model=model or None,
        prompts=prompts_of(texts, "input"),
        generation=Generation(embeds=True, dimensions=dimensions, max_tokens=1),
        user=user,
    )


def _as_json(embedding: Sequence[float]) -> msgspec.Raw:
    """Encode one vector at a time: as Python's floats, a batch takes eight times its size."""
    return msgspec.Raw(msgspec.json.encode(list(embedding)))


class EmbeddingFormatter(ResponseFormatter):
    def __init__(self, *, packed: bool) -> None:
        self._packed = packed

    def whole(self, choices: Sequence[Choice]) -> Any:
        tokens = sum(choice.prompt_tokens for choice in choices)
        return {
            "object": "list",
            "data": [
                {"object": "embedding", "index": index, "embedding": self._shown(choice.embedding)}
                for index, choice in enumerate(choices)
            ],
            "model": choices[0].model,
            "usage": {"prompt_tokens": tokens, "total_tokens": tokens},
        }

    def _shown(self, embedding: Sequence[float]) -> str | msgspec.Raw:
        if not self._packed:
            return _as_json(embedding)
        return base64.b64encode(array("f", embedding).tobytes()).decode()


class EmbedFormatter(ResponseFormatter):
    def __init__(self) -> None:
        self._began = time.monotonic_ns()

    def whole(self, choices: Sequence[Choice]) -> Any:
        return {
            "model": choices[0].model,
            "embeddings": [_as_json(choice.embedding) for choice in choices],
            "total_duration": time.monotonic_ns() - self._began,
            "load_duration": 0,
            "prompt_eval_count": sum(choice.prompt_tokens for choice in choices),
        }


class OldEmbeddingsFormatter(ResponseFormatter):
    def whole(self, choices: Sequence[Choice]) -> Any:
        [choice] = choices
        return {"embedding": list(choice.embedding)}
