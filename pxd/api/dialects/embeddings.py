"""Serves POST /v1/embeddings and Ollama's embedding endpoints."""

import base64
import time
from array import array
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.answers import Answer, Call, Dialect, ResponseFormatter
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
    """Ollama's. It would cut texts that are too long; here they are refused."""

    input: Texts
    model: Name
    dimensions: Dimensions | None = None


class OldEmbeddingsRequest(msgspec.Struct, kw_only=True):
    """What older clients of Ollama send, for one text."""

    prompt: str
    model: Name


def dialect() -> Dialect:
    return Dialect(
        {"/v1/embeddings": read, "/api/embed": read_embed, "/api/embeddings": read_old_embeddings}
    )


def read(body: bytes) -> tuple[Call, ResponseFormatter]:
    """Raises `InvalidRequest`."""
    request = decode_body(body, EmbeddingRequest)
    call = _call(request.model, request.input, request.dimensions, request.user or "")
    return call, EmbeddingFormatter(packed=request.encoding_format == "base64")


def read_embed(body: bytes) -> tuple[Call, ResponseFormatter]:
    """Raises `InvalidRequest`."""
    request = decode_body(body, EmbedRequest)
    return _call(request.model, request.input, request.dimensions), EmbedFormatter()


def read_old_embeddings(body: bytes) -> tuple[Call, ResponseFormatter]:
    """Raises `InvalidRequest`."""
    request = decode_body(body, OldEmbeddingsRequest)
    return _call(request.model, request.prompt), OldEmbeddingsFormatter()


def _call(model: str | None, texts: Texts, dimensions: int | None = None, user: str = "") -> Call:
    return Call(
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

    def whole(self, answers: Sequence[Answer]) -> Any:
        tokens = sum(answer.prompt_tokens for answer in answers)
        return {
            "object": "list",
            "data": [
                {"object": "embedding", "index": index, "embedding": self._shown(answer.embedding)}
                for index, answer in enumerate(answers)
            ],
            "model": answers[0].model,
            "usage": {"prompt_tokens": tokens, "total_tokens": tokens},
        }

    def _shown(self, embedding: Sequence[float]) -> str | msgspec.Raw:
        if not self._packed:
            return _as_json(embedding)
        return base64.b64encode(array("f", embedding).tobytes()).decode()


class EmbedFormatter(ResponseFormatter):
    def __init__(self) -> None:
        self._began = time.monotonic_ns()

    def whole(self, answers: Sequence[Answer]) -> Any:
        return {
            "model": answers[0].model,
            "embeddings": [_as_json(answer.embedding) for answer in answers],
            "total_duration": time.monotonic_ns() - self._began,
            "load_duration": 0,
            "prompt_eval_count": sum(answer.prompt_tokens for answer in answers),
        }


class OldEmbeddingsFormatter(ResponseFormatter):
    def whole(self, answers: Sequence[Answer]) -> Any:
        [answer] = answers
        return {"embedding": list(answer.embedding)}
