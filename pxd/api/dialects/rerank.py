"""Serves POST /v1/rerank as Jina, Cohere and llama.cpp do, and Text Embeddings Inference's form.

Scores have the scale of the model's makers: what sentence-transformers' `CrossEncoder` returns.
"""

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from pxd.api.dialects.base import MAX_CHOICES, ApiDialect, ApiRequest, Choice, ResponseFormatter
from pxd.api.dialects.embeddings import TruncationFields
from pxd.api.parsing.fields import Label, decode_body
from pxd.api.parsing.unsupported_fields import unsupported_parameter_error
from pxd.bounds import MAX_CONTEXT, Name
from pxd.serving.requests.generation import EmbeddingOptions, Generation, InvalidRequest, TextPair


class RerankText(msgspec.Struct):
    text: str


Documents = Annotated[list[str | RerankText], Meta(max_length=MAX_CHOICES)]


class RerankRequest(TruncationFields, kw_only=True):
    query: str | RerankText
    documents: Documents | None = None
    model: Name | None = None
    top_n: Annotated[int, Meta(ge=0)] | None = None
    """0 means all, as in vLLM."""
    return_documents: bool | None = None
    max_tokens_per_doc: Annotated[int, Meta(ge=0, le=MAX_CONTEXT)] | None = None
    raw_scores: bool | None = None
    user: Label | None = None
    # Text Embeddings Inference's and Voyage's names.
    texts: Documents | None = None
    return_text: bool | None = None
    top_k: Annotated[int, Meta(ge=0)] | None = None
    # Cohere's fields. Only their defaults are supported.
    rank_fields: list[str] | None = None
    max_chunks_per_doc: int | None = None


def dialect() -> ApiDialect:
    """Return the routes. Like all others below /v1, they also work without that prefix."""
    return ApiDialect(
        {
            "/v1/rerank": parse_request,
            "/v1/reranking": parse_request,
            "/v2/rerank": partial(parse_request, is_cohere_v2=True),
        }
    )


def parse_request(
    body: bytes, *, is_cohere_v2: bool = False
) -> tuple[ApiRequest, ResponseFormatter]:
    """Parse a rerank request. Cohere's v2 truncates by default. Raises `InvalidRequest`."""
    request = decode_body(body, RerankRequest)
    documents = [_get_text(document) for document in request.documents or request.texts or ()]
    if request.documents is None and request.texts is None:
        raise InvalidRequest("documents: send a list of texts", param="documents")
    if request.rank_fields not in (None, [], ["text"]):
        raise unsupported_parameter_error("rank_fields", "pxd ranks documents only by their `text`")
    if request.max_chunks_per_doc not in (None, 1):
        raise unsupported_parameter_error(
            "max_chunks_per_doc", "pxd does not split documents; send their parts"
        )
    query = _get_text(request.query)
    max_document_tokens = request.max_tokens_per_doc or 0
    # To Cohere, one chunk per document means that the rest is dropped.
    truncates_by_default = is_cohere_v2 or request.max_chunks_per_doc == 1
    parsed = ApiRequest(
        model=request.model or None,
        prompts=tuple(TextPair(query, document, max_document_tokens) for document in documents),
        generation=Generation(
            embeds=True,
            max_tokens=1,
            embedding=EmbeddingOptions(
                raw_score=bool(request.raw_scores),
                truncate=request.get_truncation_length(default=truncates_by_default),
            ),
            cache_salt=request.cache_salt or "",
        ),
        user=request.user or "",
        keep_alive=request.keep_alive_s(),
        # The query is tokenized again with each document.
        referenced_bytes=len(query) * len(documents[1:]),
    )
    echoed = documents if request.return_documents or request.return_text else None
    top_n = request.top_n or request.top_k or None
    as_list = request.documents is None  # Then it has `texts`, as in Text Embeddings Inference.
    return parsed, RerankFormatter(request.model or "", top_n, echoed, as_list=as_list)


def _get_text(value: str | RerankText) -> str:
    return value if isinstance(value, str) else value.text


class RerankFormatter(ResponseFormatter):
    def __init__(
        self, model: str, top_n: int | None, documents: list[str] | None, *, as_list: bool
    ) -> None:
        """Set up the response.

        Args:
            documents: The texts to repeat in the results, or None to leave them out.
            as_list: Respond with a bare list, as Text Embeddings Inference does.
        """
        self._model = model
        self._top_n = top_n
        self._documents = documents
        self._as_list = as_list

    def format_response(self, choices: Sequence[Choice]) -> Any:
        # A score travels as an embedding with one element.
        best = sorted(choices, key=lambda choice: -choice.embedding[0])[: self._top_n]
        results = [self._result(choice.index, choice.embedding[0]) for choice in best]
        if self._as_list:
            return results
        tokens = sum(choice.prompt_tokens for choice in choices)
        first = choices[0] if choices else Choice(0, self._model)
        return {
            "id": f"rerank-{first.id}",
            "object": "list",
            "model": first.model,
            "results": results,
            "usage": {"prompt_tokens": tokens, "total_tokens": tokens},
            "meta": {"tokens": {"input_tokens": tokens}},
        }

    def _result(self, index: int, score: float) -> dict[str, Any]:
        text = {"text": self._documents[index]} if self._documents else {}
        if self._as_list:
            return {"index": index, "score": score, **text}
        result: dict[str, Any] = {"index": index, "relevance_score": score}
        if text:
            result["document"] = text
        return result
