"""What requests and keys may say about loading, and what lists show, as Ollama's client sees it."""

import math
from datetime import UTC, datetime, timedelta

import httpx
import ollama
import pytest
import trio
from msgspec.structs import replace

from pxd.api.dialects import completions
from pxd.api_types.stored import StoredModel
from pxd.serving.requests.generation import InvalidRequest
from tests.api.fakes import LiveServer
from tests.serving.views import add_name


@pytest.mark.parametrize(
    ("field", "seconds"),
    [
        ('"keep_alive": null', None),
        ('"keep_alive": 0', 0),
        ('"keep_alive": "0"', 0),
        ('"keep_alive": 1.5', 1.5),
        ('"keep_alive": "1h10m"', 4200),
        ('"keep_alive": -1', math.inf),
        ('"keep_alive": "-1m"', math.inf),
        ('"keep_alive": 1e300', math.inf),
        ('"ttl": 60', 60),
    ],
)
def test_keep_alive_and_ttl_parse_to_seconds(field: str, seconds: float | None) -> None:
    assert (
        completions.parse_request(f'{{"prompt": "x", {field}}}'.encode())[0].keep_alive == seconds
    )


@pytest.mark.parametrize("value", ['"soon"', "true", "[]", '"-"', "1e999", f'"{"1" * 200}s"'])
def test_invalid_keep_alive_is_refused_by_name(value: str) -> None:
    with pytest.raises(InvalidRequest, match="keep_alive"):
        completions.parse_request(f'{{"prompt": "x", "keep_alive": {value}}}'.encode())


def client_with_key(server: LiveServer, *models: str, no_load: bool = False) -> ollama.Client:
    async def create() -> str:
        return (await server.daemon.api_keys.create("k", None, models, 0, no_load=no_load)).key

    return ollama.Client(server.url, headers={"authorization": f"Bearer {trio.run(create)}"})


@pytest.fixture
def stocked(server: LiveServer) -> LiveServer:
    status = server.daemon.cluster
    stored = [
        StoredModel(name=name, size=5, max_context=4096, complete=name != "half")
        for name in ("demo", "red", "blue", "half")
    ]
    add_name(server.daemon.replicated_state.view, "red")
    loaded = replace(status.models[0], on_demand=True, expires_in=100.0)
    server.daemon.cluster = replace(status, models=[loaded], stored=stored)
    return server


def test_lists_have_models_on_disk_and_ps_only_loaded_ones(stocked: LiveServer) -> None:
    client = ollama.Client(stocked.url)
    assert [each.model for each in client.list().models] == [
        "demo:latest",
        "red:latest",
        "blue:latest",
    ]
    listed = httpx.get(f"{stocked.url}/v1/models").json()["data"]
    assert [each["state"] for each in listed] == ["loaded", "on_disk", "on_disk"]
    assert client.show("red:latest").modelinfo["pxd.context_length"] == 4096
    before = datetime.now(UTC)
    [loaded] = client.ps().models
    assert before <= loaded.expires_at - timedelta(seconds=100) <= datetime.now(UTC)
    assert client.generate("demo", keep_alive="10m").done_reason == "load"
    assert client.chat("demo", keep_alive=0).done_reason == "unload"
    load, unload = stocked.daemon.loader.calls
    assert (load["keep_alive"], load["may_load"], unload) == (600, True, {"unload": "demo"})


@pytest.mark.parametrize(
    ("models", "no_load", "listed"),
    [((), True, ["demo"]), (("demo", "red"), False, ["demo", "red"])],
)
def test_restricted_key_cannot_unload_or_set_keep_alive(
    stocked: LiveServer, models: tuple[str, ...], no_load: bool, listed: list[str]
) -> None:
    client = client_with_key(stocked, *models, no_load=no_load)
    assert [each.model for each in client.list().models] == [f"{name}:latest" for name in listed]
    client.generate("demo", "hello", keep_alive=-1)
    with pytest.raises(ollama.ResponseError, match=r"may not unload.*403"):
        client.generate("demo", keep_alive=0)
    [call] = stocked.daemon.loader.calls
    assert (call["keep_alive"], call["may_load"]) == (None, not no_load)
