"""Serves POST /v1/embeddings and Ollama's embedding endpoints."""

import base64
import time
from array import array
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.dialects.base import ApiDialect, ApiRequest, Choice, ResponseFormatter
from pxd.api.dialects.completions import TextList, Texts, split_prompts
from pxd.api.parsing.common_fields import CommonFields
from pxd.api.parsing.fields import Label, decode_body
from pxd.api.parsing.unsupported_fields import unsupported_parameter_error
from pxd.bounds import MAX_CONTEXT, Name
from pxd.models.pooling import normalized
from pxd.serving.requests.generation import EmbeddingOptions, Generation

Dimensions = Annotated[int, Meta(ge=1, lt=1 << 31)]


class TruncationFields(CommonFields, kw_only=True):
    """The names under which clients allow texts that are too long to be truncated."""

    truncate: bool | Literal["END", "NONE"] | None = None
    truncation: bool | None = None
    truncate_prompt_tokens: Annotated[int, Meta(ge=-1, le=MAX_CONTEXT)] | None = None
    """vLLM's field; -1 means the model's limit."""
    truncation_direction: Literal["Right", "right"] | None = None
    truncation_side: Literal["right"] | None = None

    def get_truncation_length(self, *, default: bool) -> int | None:
        """Return the number of tokens to which texts are truncated.

        `MAX_CONTEXT` truncates at the model's limit, 0 refuses longer texts, and None leaves it to
        the model's settings. `default` says whether to truncate if no field is set.
        """
        if tokens := self.truncate_prompt_tokens:
            return tokens if tokens > 0 else MAX_CONTEXT
        requested = self.truncation if self.truncate is None else self.truncate
        if requested is None:
            return MAX_CONTEXT if default else None
        return MAX_CONTEXT if requested in (True, "END") else 0


class EmbeddingRequest(TruncationFields, kw_only=True):
    input: Texts
    model: Name | None = None
    encoding_format: Literal["float", "base64"] | None = None
    dimensions: Dimensions | None = None
    prompt_name: Name | None = None
    add_special_tokens: bool | None = None
    user: Label | None = None


class OllamaEmbedRequest(TruncationFields, kw_only=True):
    """Ollama's request, which truncates by default. Without input, it loads or unloads a model."""

    input: str | TextList | None = None
    model: Name
    dimensions: Dimensions | None = None


class LegacyOllamaRequest(CommonFields, kw_only=True):
    """What older clients of Ollama send, for one text."""

    prompt: str
    model: Name


def dialect() -> ApiDialect:
    return ApiDialect(
        {
            "/v1/embeddings": parse_request,
            "/api/embed": parse_ollama_request,
            "/api/embeddings": parse_legacy_ollama_request,
        }
    )


def parse_request(body: bytes) -> tuple[ApiRequest, ResponseFormatter]:
    """Parse OpenAI's embedding request. Raises `InvalidRequest`."""
    request = decode_body(body, EmbeddingRequest)
    if request.add_special_tokens is False:
        raise unsupported_parameter_error("add_special_tokens", "pxd always adds them to a text")
    parsed = _build_request(
        request,
        request.input,
        request.user or "",
        embedding=EmbeddingOptions(
            dimensions=request.dimensions,
            prompt_name=request.prompt_name or "",
            truncate=request.get_truncation_length(default=False),
        ),
    )
    return parsed, EmbeddingFormatter(as_base64=request.encoding_format == "base64")


def parse_ollama_request(body: bytes) -> tuple[ApiRequest, ResponseFormatter]:
    """Parse a request to Ollama's /api/embed. Raises `InvalidRequest`."""
    request = decode_body(body, OllamaEmbedRequest)
    truncate = request.get_truncation_length(default=True)
    parsed = _build_request(
        request,
        request.input or [],
        embedding=EmbeddingOptions(dimensions=request.dimensions, truncate=truncate),
    )
    return parsed, OllamaEmbedFormatter(request.model)


def parse_legacy_ollama_request(body: bytes) -> tuple[ApiRequest, ResponseFormatter]:
    """Parse a request to Ollama's older /api/embeddings. Raises `InvalidRequest`."""
    request = decode_body(body, LegacyOllamaRequest)
    return _build_request(request, request.prompt), LegacyOllamaFormatter()


def _build_request(
    request: EmbeddingRequest | OllamaEmbedRequest | LegacyOllamaRequest,
    texts: Texts,
    user: str = "",
    **generation_fields: Any,
) -> ApiRequest:
    return ApiRequest(
        model=request.model or None,
        prompts=split_prompts(texts, "input"),
        generation=Generation(
            embeds=True, max_tokens=1, cache_salt=request.cache_salt or "", **generation_fields
        ),
        user=user,
        keep_alive=request.keep_alive_s(),
        supports_unload=not isinstance(request, EmbeddingRequest),
    )


def _encode_as_json(embedding: Sequence[float]) -> msgspec.Raw:
    """Encode one vector at a time: as Python's floats, a batch takes eight times its size."""
    return msgspec.Raw(msgspec.json.encode(list(embedding)))


class EmbeddingFormatter(ResponseFormatter):
    def __init__(self, *, as_base64: bool) -> None:
        self._as_base64 = as_base64

    def format_response(self, choices: Sequence[Choice]) -> Any:
        tokens = sum(choice.prompt_tokens for choice in choices)
        return {
            "object": "list",
            "data": [
                {"object": "embedding", "index": index, "embedding": self._encode(choice.embedding)}
                for index, choice in enumerate(choices)
            ],
            "model": choices[0].model,
            "usage": {"prompt_tokens": tokens, "total_tokens": tokens},
        }

    def _encode(self, embedding: Sequence[float]) -> str | msgspec.Raw:
        if not self._as_base64:
            return _encode_as_json(embedding)
        return base64.b64encode(array("f", embedding).tobytes()).decode()


class OllamaEmbedFormatter(ResponseFormatter):
    """Formats /api/embed. Ollama's clients expect unit vectors, whatever the model's files say."""

    def __init__(self, model: str) -> None:
        self._model = model
        self._started_ns = time.monotonic_ns()

    def format_response(self, choices: Sequence[Choice]) -> Any:
        if not choices:
            return {"model": self._model, "embeddings": []}
        return {
            "model": choices[0].model,
            "embeddings": [_encode_as_json(normalized(choice.embedding)) for choice in choices],
            "total_duration": time.monotonic_ns() - self._started_ns,
            "load_duration": int(choices[0].load_s * 1e9),
            "prompt_eval_count": sum(choice.prompt_tokens for choice in choices),
        }


class LegacyOllamaFormatter(ResponseFormatter):
    def format_response(self, choices: Sequence[Choice]) -> Any:
        [choice] = choices
        return {"embedding": list(choice.embedding)}
