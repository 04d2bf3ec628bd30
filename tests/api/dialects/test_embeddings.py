"""Embeddings as the clients of OpenAI and Ollama see them."""

import httpx
import ollama
import openai
import pytest

from pxd.api.dialects.base import Choice
from pxd.api.dialects.embeddings import OllamaEmbedFormatter
from pxd.serving.requests.generation import ContextExceeded
from tests.api.fakes import LiveServer


@pytest.mark.parametrize("encoding", ["float", "base64"])
def test_openais_client_gets_a_vector_for_each_text(
    server: LiveServer, client: openai.OpenAI, encoding: str
) -> None:
    answer = client.embeddings.create(
        model="demo", input=["one two", "three"], encoding_format=encoding, dimensions=2
    )
    assert [each.index for each in answer.data] == [0, 1]
    assert answer.usage.prompt_tokens == 3
    calls = server.daemon.ingress.calls
    assert [prompt for _, prompt, _ in calls] == ["one two", "three"]
    assert all(
        generation.embeds and generation.embedding.dimensions == 2 for *_, generation in calls
    )
    if encoding == "float":
        assert answer.data[1].embedding == [0.6, 0.8]
    else:
        assert answer.data[1].embedding == "mpkZP83MTD8="


def test_ollama_embed_routes_return_vectors_and_accept_empty_input(server: LiveServer) -> None:
    def post(path: str, **body: object) -> dict[str, object]:
        return httpx.post(f"{server.url}{path}", json={"model": "demo", **body}).json()

    answer = post("/api/embed", input=["one", "two"])
    assert answer["embeddings"] == [pytest.approx([0.6, 0.8])] * 2
    assert answer["prompt_eval_count"] == 2
    assert post("/api/embeddings", prompt="one") == {"embedding": [0.6, 0.8]}
    assert post("/api/embed", input=[]) == {"model": "demo", "embeddings": []}
    assert post("/api/embed", input="", keep_alive=0)["embeddings"] == []
    assert server.daemon.loader.calls[-1] == {"unload": "demo"}


def test_ollama_embed_normalizes_vectors_to_unit_length() -> None:
    choice = Choice(0, "demo")
    choice.embedding = (0.0, -8.0)
    assert (
        bytes(OllamaEmbedFormatter("demo").format_response([choice])["embeddings"][0])
        == b"[0.0,-1.0]"
    )


def test_an_error_says_which_text_is_too_long(server: LiveServer) -> None:
    server.daemon.ingress.refusals.append(ContextExceeded(9, 8, "", "input"))
    with pytest.raises(ollama.ResponseError, match="It is the text at index 0"):
        ollama.Client(server.url).embed("demo", ["long", "short"], truncate=False)
