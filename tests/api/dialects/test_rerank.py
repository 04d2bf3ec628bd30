"""Reranking as the clients of Jina, Cohere, llama.cpp and Text Embeddings Inference see it."""

import json
from typing import Any

import httpx
import pytest

from pxd.api.dialects.base import Choice
from pxd.api.dialects.rerank import parse_request
from pxd.cluster.model_settings import ModelSettings
from pxd.serving.requests.generation import InvalidRequest, TextPair
from pxd.serving.requests.inputs.sampling_defaults import apply_model_settings
from tests.api.fakes import LiveServer


def answer(**body: Any) -> Any:
    """The response if each document's score is its length."""
    parsed, formatter = parse_request(json.dumps({"query": "q", **body}).encode())
    choices = [Choice(index, "m") for index in range(len(parsed.prompts))]
    for choice, pair in zip(choices, parsed.prompts, strict=True):
        assert isinstance(pair, TextPair)
        choice.embedding, choice.prompt_tokens = [len(pair.document)], 5
    return formatter.format_response(choices)


def test_the_best_documents_come_first_with_their_indices() -> None:
    found = answer(documents=["a", {"text": "ccc"}, "bb"], top_n=2, return_documents=True)
    assert found["results"] == [
        {"index": 1, "relevance_score": 3, "document": {"text": "ccc"}},
        {"index": 2, "relevance_score": 2, "document": {"text": "bb"}},
    ]
    assert found["usage"] == {"prompt_tokens": 15, "total_tokens": 15}
    assert answer(documents=["a"], top_n=9)["results"] == [{"index": 0, "relevance_score": 1}]
    assert answer(texts=["a", "bb"]) == [{"index": 1, "score": 2}, {"index": 0, "score": 1}]


def test_no_documents_give_no_results_and_are_no_unload_request(server: LiveServer) -> None:
    body = {"model": "demo", "query": "q", "documents": [], "ttl": 0}
    assert httpx.post(f"{server.url}/v1/rerank", json=body).json()["results"] == []
    assert {"unload": "demo"} not in server.daemon.loader.calls


@pytest.mark.parametrize(
    "wrong",
    [
        {"documents": None},
        {"documents": [{"image": "x"}]},
        {"rank_fields": ["title"]},
        {"max_chunks_per_doc": 4},
        {"truncate": "START"},
    ],
)
def test_unsupported_or_invalid_field_is_refused_by_name(wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest, match=next(iter(wrong))):
        answer(**{"documents": ["a"]} | wrong)


def test_texts_are_truncated_only_if_client_dialect_or_setting_say_so(server: LiveServer) -> None:
    unset, on = ModelSettings(), ModelSettings(truncate="on")

    def truncates(path: str, settings: ModelSettings = unset, **more: object) -> bool:
        texts = {"input": "a"} if "embed" in path else {"query": "q", "documents": ["a"]}
        httpx.post(server.url + path, json={"model": "demo", **texts, **more}).raise_for_status()
        _, prompt, generation = server.daemon.ingress.calls[-1]
        return bool(apply_model_settings(prompt, generation, settings)[1].embedding.truncate)

    for path in ("/rerank", "/reranking", "/v1/embeddings"):
        assert (truncates(path), truncates(path, truncate=True)) == (False, True)
        assert (truncates(path, on), truncates(path, on, truncate=False)) == (True, False)
    for path in ("/v2/rerank", "/api/embed"):
        assert (truncates(path), truncates(path, truncate=False)) == (True, False)
