"""`pxd share` against a real socket. Linux's 127.0.0.2 stands for an address in the network."""

import json
import socket
import sys
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from pxd.api.access.sharing import Sharing
from pxd.p2p.address.own_addresses import LocalAddress
from pxd.serving.requests.generation import Delta
from pxd.settings import Settings, StartupError
from tests.api.access.key_requests import CHAT, make
from tests.api.fakes import TOKEN, FakeDaemon, LiveServer, live_server

OWNER = {"X-Pxd-Control": TOKEN}
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="it needs 127.0.0.2")


@pytest.fixture(autouse=True)
def addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    found = (
        LocalAddress("127.0.0.1", "lo", "127.0.0.0/8"),
        LocalAddress("172.17.0.1", "docker0", "172.17.0.0/16"),
        LocalAddress("192.168.1.5", "eth0", "192.168.1.0/24"),
    )
    monkeypatch.setattr("pxd.api.access.sharing.local_addresses", lambda: found)


@pytest.fixture(scope="module")
def http() -> httpx.Client:
    return httpx.Client(verify=False, trust_env=False)


def control(server: LiveServer, path: str, **body: str) -> Any:
    return httpx.post(f"{server.url}/cluster/{path}", json=body, headers=OWNER, verify=False).json()


@on_linux
def test_sharing_toggles_port_and_key_check_without_cutting_streams(
    tmp_path: Path, http: httpx.Client
) -> None:
    with live_server(FakeDaemon(data_dir=tmp_path)) as server:
        outside = f"http://127.0.0.2:{server.port}"
        made = control(server, "api-keys/create", name="laura")
        assert made["link"] == f"http://192.168.1.5:{server.port}/#key={made['key']}"
        assert "`pxd share`" in made["warning"]
        guest = {"x-api-key": made["key"]}
        with pytest.raises(httpx.ConnectError):
            http.get(f"{outside}/health")

        for url, change in ((server.url, "sharing/on"), (outside, "sharing/off")):
            go_on = trio.Event()
            server.daemon.ingress.scripts.append([Delta("first", 1), go_on, Delta("", 0, "stop")])
            body, chat = CHAT | {"stream": True}, f"{url}/v1/chat/completions"
            with http.stream("POST", chat, json=body, headers=guest) as running:
                lines = running.iter_lines()
                next(lines)
                shared = control(server, change)["shared"]
                server.set(go_on)
                assert "data: [DONE]" in list(lines)
            assert http.get(f"{server.url}/v1/models").status_code == (401 if shared else 200)
            if shared:
                assert http.get(f"{outside}/v1/models").status_code == 401
                assert control(server, "api-keys/create", name="ben")["warning"] == ""
        # The connection that it had kept is closed, too.
        with pytest.raises(httpx.TransportError):
            http.get(f"{outside}/v1/models", headers=guest)


@on_linux
def test_sharing_survives_restart_and_requires_keys_despite_open(
    tmp_path: Path, http: httpx.Client
) -> None:
    with live_server(FakeDaemon(data_dir=tmp_path)) as server:
        control(server, "sharing/on")
    with live_server(FakeDaemon(data_dir=tmp_path, open=True)) as server:
        assert http.get(f"http://127.0.0.2:{server.port}/v1/models").status_code == 401
    (tmp_path / "sharing.json").write_text("{")
    with pytest.raises(StartupError, match=r"damaged.*rename it"):
        Sharing(Settings(data_dir=tmp_path, name="anna"))


@on_linux
def test_failed_sharing_on_leaves_the_node_unshared(tmp_path: Path, http: httpx.Client) -> None:
    with live_server(FakeDaemon(data_dir=tmp_path / "gone")) as server:
        with socket.create_server(("127.0.0.2", server.port)):
            assert "in use" in control(server, "sharing/on")["error"]["message"]
        assert "nothing has changed" in control(server, "sharing/on")["error"]["message"]
        for url in ("anna.example", "https://a b", "https://a/#x", "https://a:x", "javascript:a"):
            assert "is not a URL" in control(server, "sharing/on", url=url)["error"]["message"]
        assert http.get(f"{server.url}/v1/models").status_code == 200
        with pytest.raises(httpx.ConnectError):
            http.get(f"http://127.0.0.2:{server.port}/health")


def test_proxied_requests_need_a_key_unless_the_host_is_known(
    tmp_path: Path, http: httpx.Client
) -> None:
    with live_server(FakeDaemon(data_dir=tmp_path, known_hosts="own.example")) as server:
        models, forwarded = f"{server.url}/v1/models", {"x-forwarded-for": "100.64.0.2"}
        for host, status in (("anna.ts.net", 401), ("localhost", 401), ("own.example", 200)):
            assert http.get(models, headers=forwarded | {"host": host}).status_code == status
        # A proxy that adds no header looks like a local program.
        status = control(server, "sharing/on", url="https://example.org/pxd/")
        assert (status["network"], status["urls"]) == (False, ["https://example.org/pxd"])
        assert http.get(models).status_code == 401
        assert http.get(models, headers={"x-api-key": make(server, "laura")}).status_code == 200


async def test_share_url_queued_behind_stop_does_not_reopen_the_port(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sharing = Sharing(Settings(data_dir=tmp_path, name="anna"))
    port_closed = trio.Event()
    monkeypatch.setattr(sharing.listener, "open", trio.lowlevel.checkpoint)
    monkeypatch.setattr(sharing.listener, "close", port_closed.wait)
    await sharing.share()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sharing.stop)
        await wait_all_tasks_blocked()
        nursery.start_soon(sharing.share, "https://anna.example")
        await wait_all_tasks_blocked()
        port_closed.set()
    saved = json.loads((tmp_path / "sharing.json").read_text())
    assert saved == {"network": False, "url": "https://anna.example"}
