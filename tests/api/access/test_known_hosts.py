"""Names by which the API may be called, and web pages that may use it."""

import httpx
import pytest

from pxd.api.access.cors import _is_listed
from tests.api.access.key_requests import make
from tests.api.fakes import FakeDaemon, live_server


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "status"),
    [
        *(("127.0.0.1:8470", 200), ("[::1]:8470", 200), ("192.168.1.5", 200)),
        *(("localhost:8470", 200), ("chat.example", 200)),
        *(("rebound.example:8470", 403), ("anna.evil.example", 403), ("127.0.0.1.evil", 403)),
        *(("[::1", 200), ("", 200), ("localhost.evil:8470", 403)),
        *(("host.docker.internal:8470", 200), ("internal.evil", 403), ("evilinternal", 403)),
    ],
)
def test_host_header_must_be_an_ip_a_local_name_or_a_known_host(host: str, status: int) -> None:
    with live_server(FakeDaemon(known_hosts="pxd, chat.example")) as server:
        answer = httpx.get(f"{server.url}/v1/models", headers={"host": host})
        assert answer.status_code == status, answer.text


@pytest.mark.parametrize(("http", "refused"), [("0.0.0.0:0", 401), ("127.0.0.1:0", 403)])
def test_valid_api_key_bypasses_the_host_header_check(http: str, refused: int) -> None:
    with live_server(FakeDaemon(http=http)) as server:
        for key, status in ((make(server, "laura"), 200), ("wrong", refused)):
            headers = {"host": "anna.tail1234.ts.net", "x-api-key": key}
            assert httpx.get(f"{server.url}/v1/models", headers=headers).status_code == status


def test_cors_headers_are_sent_only_to_listed_origins() -> None:
    ask = {"access-control-request-method": "POST", "access-control-request-headers": "x-api-key"}
    with live_server(FakeDaemon(cors="https://chat.example", http="0.0.0.0:0")) as server:
        for origin, status in (("https://chat.example", 200), ("https://evil.example", 401)):
            url = f"{server.url}/v1/chat/completions"
            asked = httpx.options(url, headers=ask | {"origin": origin})
            told = httpx.post(url, headers={"origin": origin}, json={})
            assert (asked.status_code, told.status_code) == (status, 401)
            allowed = origin if status == 200 else None
            assert asked.headers.get("access-control-allow-origin") == allowed
            assert told.headers.get("access-control-allow-origin") == allowed


@pytest.mark.parametrize(
    ("pattern", "allowed", "refused"),
    [
        ("http://192.168.1.*", "http://192.168.1.7:3000", "http://192.168.1.evil.example"),
        ("http://192.168.1.*:80", "http://192.168.1.7:80", "http://192.168.1.com:80"),
        ("http://192.168.?.*", "http://192.168.1.7", "http://192.168.1.com"),
        ("*://10.*", "https://10.1.2.3", "https://10.example"),
        ("http://localhost*", "http://localhost:3000", "http://localhost.evil.example"),
        ("http://localhost:*", "http://localhost:3000", "http://localhost.evil.example:3000"),
        ("http://[::1]:*", "http://[::1]:3000", "http://1:3000"),
        ("https://*.home.example", "https://a.b.home.example", "https://a.home.example.org"),
        ("*", "https://any.example", ""),
    ],
)
def test_wildcard_admits_no_foreign_domain(pattern: str, allowed: str, refused: str) -> None:
    assert _is_listed(allowed, pattern)
    assert not _is_listed(refused, pattern)


def test_cors_matches_patterns_and_limits_desktop_apps_to_model_routes() -> None:
    with live_server(FakeDaemon(cors="chrome-extension://*, https://*.home.example")) as server:

        def is_allowed(origin: str, path: str = "/api/chat") -> bool:
            headers = {"origin": origin, "access-control-request-method": "POST"}
            response = httpx.options(server.url + path, headers=headers)
            return "access-control-allow-origin" in response.headers

        for origin in ("chrome-extension://abc", "https://a.home.example", "tauri://localhost"):
            assert is_allowed(origin)
        for origin in ("null", "https://a.home.example.org", "https://myhome.example"):
            assert not is_allowed(origin)
        for path in ("/api/tags", "/models/a/b", "/v1/messages"):
            assert is_allowed("app://obsidian.md", path)
        for path in ("/api/pull", "/api/delete", "/cluster/status", "/control/stop"):
            assert not is_allowed("app://obsidian.md", path)


def test_cross_site_get_is_refused_unless_allowed_origin_or_link_to_page() -> None:
    with live_server(FakeDaemon(cors="https://chat.example")) as server:

        def status(path: str, mode: str, dest: str = "empty", **more: str) -> int:
            said = {"sec-fetch-site": "cross-site", "sec-fetch-mode": mode, "sec-fetch-dest": dest}
            return httpx.get(server.url + path, headers=said | more).status_code

        for path in ("/cluster/status", "/metrics", "/v1/models"):
            assert status(path, "no-cors", "image") == status(path, "navigate", "document") == 403
            assert status(path, "cors", origin="https://evil.example") == 403
            assert status(path, "cors", origin="null") == 403
            assert status(path, "cors", origin="https://chat.example") == 200
            assert status(path, "cors", origin="app://editor") == 200
        assert status("/", "navigate", "document") == 200
        assert status("/", "navigate", "iframe") == 403


@pytest.mark.parametrize(("http", "status"), [("127.0.0.1:0", 403), ("0.0.0.0:0", 200)])
def test_lan_host_names_are_accepted_only_when_listening_on_the_lan(
    http: str, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "mac.local")
    with live_server(FakeDaemon(http=http, open=True)) as server:
        for host in ("Anna.local.:8470", "anna", "mac.local", "mac"):
            answer = httpx.get(f"{server.url}/v1/models", headers={"host": host})
            assert answer.status_code == status, host
