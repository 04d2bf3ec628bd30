"""What a browser may do that was signed in, and that nobody else can use what it has."""

from contextlib import closing
from pathlib import Path

import httpx
import pytest
import trio
from starlette.requests import Request

from pxd.api.access.sign_in import LINK_S, SESSION_S, SignIn
from pxd.api.errors import ApiError
from tests.api.access.browser import enter, link
from tests.api.fakes import TICKET, TOKEN, FakeDaemon, LiveServer, live_server


def test_sign_in_link_works_once_and_reuse_revokes_the_session(server: LiveServer) -> None:
    url = link(server)
    browser, answer = enter(url)
    assert (answer.status_code, answer.headers["cache-control"]) == (303, "no-store")
    cookie = answer.headers["set-cookie"]
    for attribute in ("HttpOnly", "SameSite=strict", "Path=/", f"Max-Age={SESSION_S}"):
        assert attribute in cookie
    assert "Domain" not in cookie
    with closing(browser):
        assert TICKET in browser.get(f"{server.url}/page/invite").text
        own = {"origin": server.url, "sec-fetch-site": "same-origin"}
        stop = f"{server.url}/cluster/models/stop"
        assert browser.post(stop, json={"model": "demo"}, headers=own).status_code == 200
        # Whoever read the link from the process list, and was first, is out again.
        other, refused = enter(url)
        assert refused.status_code == 403
        assert "already used" in refused.text
        assert "set-cookie" not in refused.headers
        assert browser.get(f"{server.url}/cluster/ticket").status_code == 403
        other.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "headers",
    [
        {"X-Pxd-Page": ""},
        {"X-Pxd-Page": "guessed"},
        {"cookie": ""},
        {"origin": "http://127.0.0.1:3000"},
        {"origin": "null"},
        {"sec-fetch-site": "same-site"},
        {"sec-fetch-site": "cross-site"},
        {"host": "localhost.evil.example"},
        {"x-forwarded-for": "203.0.113.5"},
        {"x-forwarded-for": "127.0.0.1, 203.0.113.5", "x-forwarded-proto": "http"},
        {"via": "1.1 proxy"},
    ],
)
def test_session_is_refused_without_both_secrets_or_from_other_origins(
    server: LiveServer, headers: dict[str, str]
) -> None:
    browser, _ = enter(link(server))
    with closing(browser):
        for path in ("/cluster/ticket", "/page/invite", "/page/keys", "/page/doctor"):
            assert browser.get(server.url + path).status_code == 200
            assert browser.get(server.url + path, headers=headers).status_code in (401, 403)
        stop = f"{server.url}/cluster/models/stop"
        assert browser.post(stop, json={"model": "demo"}, headers=headers).status_code in (401, 403)
    assert server.daemon.served_models.choice.names == ("demo",)


@pytest.mark.parametrize(
    "proxy",
    [
        {"host": "anna.ts.net", "x-forwarded-for": "100.64.0.2", "x-forwarded-proto": "https"},
        {"host": "localhost:8080", "x-forwarded-for": "::1", "x-forwarded-proto": "http"},
    ],
)
def test_sign_in_works_through_an_https_or_loopback_proxy(
    server: LiveServer, proxy: dict[str, str]
) -> None:
    entered = httpx.get(link(server), headers=proxy)
    assert entered.headers["location"].startswith("../#signed-in=")
    assert ("Secure" in entered.headers["set-cookie"]) == (proxy["x-forwarded-proto"] == "https")
    browser = {
        "cookie": entered.headers["set-cookie"].partition(";")[0],
        "x-pxd-page": entered.headers["location"].partition("=")[2],
        "origin": f"{proxy['x-forwarded-proto']}://{proxy['host']}",
        "sec-fetch-site": "same-origin",
    }
    assert httpx.get(f"{server.url}/cluster/ticket", headers=proxy | browser).status_code == 200


def test_signed_in_page_needs_no_api_key_but_cookie_alone_only_views() -> None:
    with live_server(FakeDaemon(http="0.0.0.0:0")) as server:
        browser, _ = enter(link(server))
        chat = {"messages": [{"role": "user", "content": "one"}]}
        with closing(browser):
            assert browser.post(f"{server.url}/v1/chat/completions", json=chat).status_code == 200
            # The browser itself sends only the cookie, with which one can look.
            del browser.headers["X-Pxd-Page"]
            for path in ("/", "/page/page.js", "/page/cluster"):
                assert browser.get(server.url + path).status_code == 200
            assert browser.get(f"{server.url}/cluster/status").status_code == 401
            assert browser.post(f"{server.url}/v1/chat/completions", json=chat).status_code == 401
            browser.cookies.clear()
            assert browser.get(server.url).status_code == 401


def asks(client: str, scheme: str) -> Request:
    host = {"headers": [(b"host", b"192.0.2.1")], "server": ("192.0.2.1", 8470)}
    return Request({"type": "http", "client": (client, 5), "scheme": scheme, "path": "/", **host})


async def test_link_codes_and_sessions_expire(
    autojump_clock: trio.testing.MockClock, tmp_path: Path
) -> None:
    sign_in = SignIn(TOKEN, tmp_path / "sessions", trio.current_time)
    here = asks("192.0.2.1", "http")
    old = sign_in.create_link_code()
    await trio.sleep(LINK_S + 1)
    with pytest.raises(ApiError, match="has expired"):
        await sign_in.redeem_link_code(here, old)
    session = await sign_in.redeem_link_code(here, sign_in.create_link_code())
    here._cookies = {"pxd-8470": session.cookie}
    await trio.sleep(SESSION_S - 1)
    assert sign_in.is_signed_in(here)
    await trio.sleep(2)
    assert not sign_in.is_signed_in(here)


async def test_signing_in_and_out_survives_restarts(tmp_path: Path) -> None:
    path = tmp_path / "sessions"
    path.write_text("corrupt")
    sign_in = SignIn(TOKEN, path)
    here = asks("192.0.2.1", "http")
    code = sign_in.create_link_code()
    session = await sign_in.redeem_link_code(here, code)
    here._cookies = {"pxd-8470": session.cookie}
    assert not any(secret in path.read_text() for secret in session)

    restarted = SignIn("another token", path)
    assert restarted.is_signed_in(here)
    with pytest.raises(ApiError, match="already used"):
        await restarted.redeem_link_code(here, code)
    assert not SignIn(TOKEN, path).is_signed_in(here)


async def test_remote_sign_in_requires_tls(tmp_path: Path) -> None:
    sign_in = SignIn(TOKEN, tmp_path / "sessions")
    code = sign_in.create_link_code()
    with pytest.raises(ApiError, match="--tls-cert"):
        await sign_in.redeem_link_code(asks("192.0.2.9", "http"), code)
    assert (await sign_in.redeem_link_code(asks("192.0.2.9", "https"), code)).key


def test_browser_session_cannot_create_links_or_trust_remote_code(server: LiveServer) -> None:
    browser, _ = enter(link(server))
    pin = f"{server.url}/cluster/models/use"
    with_code = {"model": "demo", "trust_remote_code": True}
    with closing(browser):
        assert browser.post(f"{server.url}/cluster/sign-in", json={}).status_code == 403
        assert browser.post(pin, json=with_code).status_code == 403
        assert browser.post(pin, json={"model": "demo"}).status_code == 200
    assert httpx.post(pin, json=with_code, headers={"X-Pxd-Control": TOKEN}).status_code == 200
