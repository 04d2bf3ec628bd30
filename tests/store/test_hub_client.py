"""Proxies and timeouts, with a hub and a SOCKS proxy on loopback."""

import os
import select
import socket
import socketserver
import struct
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from huggingface_hub import close_session, get_session, hf_hub_url
from huggingface_hub.utils import build_hf_headers

from pxd.models.errors import HubUnavailable, ModelError
from pxd.store.importers.hub_repository import Repository
from pxd.store.importers.hub_search import search_hub
from pxd.store.transfer import hub_client
from tests.models.fake_hub import Hub, local_hub

UNUSABLE = ["socks4://127.0.0.1:1080", "ftp://anna:secret@127.0.0.1", "http://127.0.0.1:port"]


class Socks5(socketserver.BaseRequestHandler):
    """RFC 1928, for IPv4 addresses and without authentication."""

    def handle(self) -> None:
        client = self.request
        _, num_methods = client.recv(2, socket.MSG_WAITALL)
        client.recv(num_methods, socket.MSG_WAITALL)
        client.sendall(b"\5\0")
        address, port = struct.unpack("!4x4sH", client.recv(10, socket.MSG_WAITALL))
        self.server.ports.append(port)
        with socket.create_connection((socket.inet_ntoa(address), port)) as target:
            client.sendall(b"\5\0\0\1" + bytes(6))
            with suppress(ConnectionError):
                while True:
                    [source, *_], _, _ = select.select([client, target], [], [])
                    if not (data := source.recv(1 << 16)):
                        return
                    (target if source is client else client).sendall(data)


@pytest.fixture
def socks() -> Iterator[socketserver.TCPServer]:
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Socks5) as server:
        server.daemon_threads = True
        server.ports = []
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(autouse=True)
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    (tmp_path / "a.gguf").write_bytes(b"weights")
    close_session()  # The next client reads the variables again.
    with local_hub({"acme/a": tmp_path}, monkeypatch) as server:
        yield server
    close_session()


def download() -> bytes:
    return Repository("acme/a").read_small("a.gguf").data


def test_a_timeout_of_years_stops_no_request() -> None:
    hub_client.install()
    response = get_session().head(hf_hub_url("acme/a", "a.gguf"), timeout=1_500_000_000)
    assert response.status_code == 200


def test_the_hub_does_not_learn_which_coding_agent_runs_pxd(monkeypatch) -> None:
    monkeypatch.setattr("huggingface_hub.utils._headers.detect_agent", lambda: "an-agent")
    hub_client.install()
    assert "an-agent" not in build_hf_headers()["user-agent"]


@pytest.mark.parametrize("scheme", ["socks5", "socks5h", "socks"])
@pytest.mark.parametrize("variable", ["all_proxy", "HTTP_PROXY"])
def test_downloads_go_through_a_socks_proxy(hub, socks, monkeypatch, variable, scheme) -> None:
    monkeypatch.setenv(variable, f"{scheme}://127.0.0.1:{socks.server_address[1]}/")
    assert download() == b"weights"
    assert set(socks.ports) == {hub.server_port}


@pytest.mark.slow
@pytest.mark.parametrize("unusable", UNUSABLE)
@pytest.mark.parametrize(
    "variables",
    [
        pytest.param({"https_proxy": "{unusable}"}, id="other-scheme"),
        pytest.param({"all_proxy": "{unusable}", "http_proxy": "{socks}"}, id="overridden"),
        pytest.param({"all_proxy": "{unusable}", "no_proxy": "a.test, 127.0.0.1"}, id="exempt"),
    ],
)
def test_a_proxy_that_no_request_needs_stops_none(socks, monkeypatch, variables, unusable) -> None:
    working = f"socks5://127.0.0.1:{socks.server_address[1]}"
    for name, value in variables.items():
        monkeypatch.setenv(name, value.format(unusable=unusable, socks=working))
    assert [model.name for model in search_hub("a", 1)] == ["acme/a:a"]
    assert download() == b"weights"


@pytest.mark.parametrize("unusable", UNUSABLE)
def test_an_unusable_proxy_is_named_and_not_bypassed(hub, monkeypatch, unusable) -> None:
    monkeypatch.setenv("ALL_PROXY", unusable)
    with pytest.raises(ModelError, match="cannot use the proxy in ALL_PROXY") as raised:
        download()
    assert "secret" not in str(raised.value)
    assert not hub.paths


@pytest.mark.parametrize("scheme", ["http", "socks5"])
def test_a_proxy_that_is_down_is_named(monkeypatch, scheme) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("http_proxy", f"{scheme}://127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(HubUnavailable, match="through the proxy in HTTP_PROXY"):
            download()


def test_offline_mode_sends_no_request(hub, monkeypatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with pytest.raises(HubUnavailable, match="HF_HUB_OFFLINE is set"):
        download()
    assert not hub.paths
