"""POST /api/pull and DELETE /api/delete as Ollama's client sees them."""

import threading
from contextlib import closing
from functools import partial
from pathlib import Path

import httpx
import msgspec
import ollama
import pytest
import trio

from pxd.api.access import accounts
from pxd.api.access.control_token import CONTROL_HEADER
from pxd.api.routes import pull
from pxd.api_types.stored import DownloadView
from tests.api.access.browser import enter, link
from tests.api.fakes import FakeDaemon, live_server


def test_a_download_is_reported_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pull, "POLL_S", 0.01)
    daemon, seen = FakeDaemon(), threading.Event()
    me = daemon.cluster.self_id
    download = DownloadView(node=me, model="b:Q8_0", repository="a/b", done=30, total=100)
    daemon.cluster = msgspec.structs.replace(daemon.cluster, downloads=[download])
    daemon.models.until_complete = partial(trio.to_thread.run_sync, seen.wait, 60)
    with live_server(daemon) as server:
        client, told = ollama.Client(server.url), []
        for part in client.pull("hf.co/a/b:Q8_0", stream=True):
            told.append((part.status.split()[0], part.completed, part.total))
            if part.digest:
                seen.set()
        assert client.pull("demo:latest").status == "success"
    assert list(dict.fromkeys(told)) == [
        ("pulling", None, None),
        ("pulling", 30, 100),
        ("pulling", 100, 100),
        ("success", None, None),
    ]
    assert daemon.models.names == ["a/b:Q8_0", "demo"]


def test_pull_and_delete_refuse_proxied_browser_and_restricted_callers(tmp_path: Path) -> None:
    daemon = FakeDaemon(data_dir=tmp_path)
    with live_server(daemon) as server:
        assert ollama.Client(server.url).delete("other").status == "success"
        with pytest.raises(ollama.ResponseError, match="pinned"):
            ollama.Client(server.url).delete("needed")

        def key(name: str, **limits: object) -> dict[str, str]:
            url, owner = (
                f"{server.url}/cluster/api-keys/create",
                {CONTROL_HEADER: daemon.control_token},
            )
            made = httpx.post(url, json={"name": name, **limits}, headers=owner)
            return {"x-api-key": made.json()["key"]}

        for headers in (
            key("remote") | {"x-forwarded-for": "203.0.113.5"},
            key("web") | {"origin": "http://localhost"},
            key("kid", models=["demo"]),
            key("guest", no_load=True),
        ):
            url = f"{server.url}/api/delete"
            assert (
                httpx.request("DELETE", url, json={"model": "demo"}, headers=headers).status_code
                == 403
            )
            pulled = httpx.post(f"{server.url}/api/pull", json={"model": "a/b"}, headers=headers)
            assert pulled.status_code == 403
        # nginx adds no header unless it is told to.
        owner, proxy = {CONTROL_HEADER: daemon.control_token}, {"url": "https://anna.example"}
        httpx.post(f"{server.url}/cluster/sharing/on", json=proxy, headers=owner)
        with pytest.raises(ollama.ResponseError, match="proxy"):
            ollama.Client(server.url, headers=key("laura")).delete("demo")
    assert daemon.remover.names == ["other"]


@pytest.mark.parametrize("account", [54321, None], ids=["other", "unknown"])
def test_other_accounts_chat_but_pull_and_delete_only_as_the_owner(
    monkeypatch: pytest.MonkeyPatch, account: int | None
) -> None:
    monkeypatch.setattr(accounts, "find_socket_owner", lambda *_: account)
    daemon = FakeDaemon()
    with live_server(daemon) as server:
        client = ollama.Client(server.url)
        for command in (client.pull, client.delete):
            with pytest.raises(ollama.ResponseError, match="sudo pxd rm"):
                command("demo")
        assert client.chat("demo", [{"role": "user", "content": "Hi"}]).done
        ollama.Client(server.url, headers={CONTROL_HEADER: daemon.control_token}).delete("one")
        browser, _ = enter(link(server))
        with closing(browser):
            url, origin = f"{server.url}/api/delete", {"origin": server.url}
            browser.request("DELETE", url, json={"model": "two"}, headers=origin)
    assert (daemon.models.names, daemon.remover.names) == ([], ["one", "two"])


def test_pull_fails_for_unknown_models_and_proxied_callers() -> None:
    with live_server(FakeDaemon(open=True)) as server:
        with pytest.raises(ollama.ResponseError, match="no such model"):
            ollama.Client(server.url).pull("acme/nonsense")
        with pytest.raises(ollama.ResponseError, match="no such model"):
            list(ollama.Client(server.url).pull("acme/nonsense", stream=True))
        with pytest.raises(ollama.ResponseError, match=r"pxd search [a-z]"):
            ollama.Client(server.url).pull("llama2")
        # As a proxy does it for somebody elsewhere.
        headers = {"x-forwarded-for": "203.0.113.5"}
        response = httpx.post(f"{server.url}/api/pull", json={"model": "demo"}, headers=headers)
    assert response.status_code == 403


def test_pull_of_a_local_path_requires_the_control_token() -> None:
    daemon = FakeDaemon()
    local = ["/etc", "hf.co//etc", "~", "~/a", "./a", "a/../b", "a", "a/b/c", "a.gguf", "own:7b"]
    local += ["a/b with adapter /etc", "a/b:c with adapter d/e", "a/b:../c", "a/b\n"]
    hub = ["a/nonsense", "a/b:Q4_nonsense"]
    with live_server(daemon) as server, httpx.Client(base_url=server.url) as client:
        for name in local:
            assert client.post("/api/pull", json={"model": name}).status_code in (403, 404), name
        for name in hub:
            client.post("/api/pull", json={"model": name})
        owner = {CONTROL_HEADER: daemon.control_token}
        client.post("/api/pull", json={"model": "/nonsense"}, headers=owner)
    assert daemon.models.asked == [*((name, True) for name in hub), ("/nonsense", False)]
