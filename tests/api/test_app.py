"""The ways in which clients write the paths of the API."""

import httpx
import ollama
import openai
import pytest

from .fakes import LiveServer


@pytest.mark.parametrize("base", ["", "/", "/v1", "/v1/", "/v1/v1"])
def test_clients_work_with_missing_or_doubled_v1_in_the_base_url(
    server: LiveServer, base: str
) -> None:
    with openai.OpenAI(base_url=server.url + base, api_key="none", max_retries=0) as client:
        assert [model.id for model in client.models.list()] == ["demo"]
        assert client.completions.create(model="demo", prompt="one").choices[0].text == "one"
    assert ollama.Client(server.url + base).generate("demo", "one").response == "one"


@pytest.mark.parametrize(
    ("method", "path"),
    [
        *(("HEAD", "/"), ("GET", "/health"), ("GET", "/v1/health"), ("HEAD", "/v1/models")),
        *(("GET", "/v1//models/"), ("GET", "/v1/models/demo/"), ("GET", "/api/version/")),
    ],
)
def test_health_aliases_head_and_extra_slashes_get_200(
    server: LiveServer, method: str, path: str
) -> None:
    assert httpx.request(method, server.url + path).status_code == 200


def test_errors_have_the_shape_of_their_dialect(server: LiveServer) -> None:
    assert httpx.get(f"{server.url}/api/nothing").json()["error"].startswith("Unknown request URL")
    assert httpx.get(f"{server.url}/v1/messages/nothing").json()["type"] == "error"
    assert httpx.get(f"{server.url}/v1/nothing").json()["error"]["code"] == "unknown_url"
