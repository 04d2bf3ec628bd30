"""Whoever shares a prefix cache can probe the others' prompts, so salts must keep callers apart."""

import base64
from contextlib import closing
from typing import Any

import httpx
import pytest
from msgspec.structs import replace

from pxd.api.access import accounts
from pxd.api.app import DIALECTS
from pxd.cluster.api_keys import ApiKeyTable
from tests.api.access.browser import enter, link
from tests.api.access.key_requests import CHAT, make
from tests.api.fakes import TOKEN, FakeDaemon, LiveServer, live_server

OWNER = {"X-Pxd-Control": TOKEN}
ROUTES = [
    path
    for dialect in (module.dialect() for module in DIALECTS)
    for path in (*dialect.routes, *dialect.stateful_routes)
]
RERANK = {"query": "one", "documents": ["two"]}
BODIES: dict[str, dict[str, Any]] = {
    "/v1/chat/completions": CHAT,
    "/v1/completions": {"prompt": "one"},
    "/v1/embeddings": {"input": "one"},
    "/v1/messages": CHAT | {"max_tokens": 4},
    "/v1/rerank": RERANK,
    "/v1/reranking": RERANK,
    "/v1/responses": {"input": "one"},
    "/v2/rerank": RERANK,
    "/api/chat": CHAT,
    "/api/embed": {"input": "one"},
    "/api/embeddings": {"prompt": "one"},
    "/api/generate": {"prompt": "one"},
}
"""A request for each route that runs the model. A new route fails the test until it is here."""
ONLY_TOKENIZE = {"/v1/messages/count_tokens", "/v1/responses/input_tokens"}


def salt_of(server: LiveServer, headers: Any, **fields: str) -> bytes:
    """Send a chat, and return the salt under which it is cached."""
    url = f"{server.url}/v1/chat/completions"
    httpx.post(url, json=CHAT | fields, headers=headers).raise_for_status()
    return server.daemon.ingress.tenants.pop().cache_salt


def create_key(server: LiveServer, name: str, *, shares_cache: bool) -> httpx.Response:
    body = {"name": name, "shares_cache": shares_cache}
    return httpx.post(f"{server.url}/cluster/api-keys/create", headers=OWNER, json=body)


def test_keyless_clients_share_a_cache_only_within_an_account_or_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with live_server(FakeDaemon(open=True)) as server:
        own = salt_of(server, {})
        assert salt_of(server, {"authorization": "Bearer none"}) == own
        taken = [own, salt_of(server, OWNER)]
        # A proxy runs under one account for all its clients, which can add to its header.
        for chain in ("203.0.113.5", "203.0.113.6", "203.0.113.5, 203.0.113.6"):
            taken.append(salt_of(server, {"x-forwarded-for": chain}))
        for account in (54321, 54322, None):
            monkeypatch.setattr(accounts, "find_socket_owner", lambda *_, uid=account: uid)
            [salt] = {salt_of(server, {}), salt_of(server, {})}
            taken += [salt, salt_of(server, {"x-forwarded-for": "203.0.113.5"})]
        with httpx.Client(transport=httpx.HTTPTransport(local_address="127.0.0.9")) as client:
            client.post(f"{server.url}/v1/chat/completions", json=CHAT).raise_for_status()
        taken.append(server.daemon.ingress.tenants.pop().cache_salt)
    assert len(set(taken)) == len(taken)


def test_only_keys_with_share_cache_share_with_other_credentials(server: LiveServer) -> None:
    sharing = [create_key(server, name, shares_cache=True).json()["key"] for name in ("a", "b")]
    key = make(server, "laura")
    basic = base64.b64encode(f"laura:{key}".encode()).decode()
    browser, _ = enter(link(server))
    with closing(browser):
        cookies = "; ".join(f"{name}={value}" for name, value in browser.cookies.items())
        page = {"X-Pxd-Page": browser.headers["X-Pxd-Page"], "cookie": cookies}
    # Each list has the ways in which one caller authenticates.
    callers = [
        [{"authorization": f"Bearer {key}"}, {"authorization": f"Basic {basic}"}],
        [{"x-api-key": make(server, "guest")}],
        [{"x-api-key": secret} for secret in sharing],
        [{}],
        [OWNER, page],
        [{"x-api-key": "pxd-unknown"}],
        [{"X-Pxd-Control": "of-an-earlier-start"}],
        [{"X-Pxd-Page": "signed-out"}],
    ]
    taken = []
    for ways in callers:
        [salt] = {salt_of(server, headers) for headers in ways}
        taken += [salt, salt_of(server, ways[0], cache_salt="x")]
    assert len(set(taken)) == len(taken)


def test_revoked_key_reaches_neither_its_old_cache_nor_its_accounts(server: LiveServer) -> None:
    headers = {"x-api-key": make(server, "laura")}
    before = salt_of(server, headers)
    httpx.post(f"{server.url}/cluster/api-keys/revoke", headers=OWNER, json={"name": "laura"})
    assert salt_of(server, headers) not in (before, salt_of(server, {}))


def test_owners_salt_depends_on_the_machine_but_not_on_its_name(server: LiveServer) -> None:
    with live_server(FakeDaemon(name="renamed")) as restarted:
        assert salt_of(restarted, OWNER) == salt_of(server, OWNER)
    namesake = FakeDaemon()
    namesake.node_id = "another"
    with live_server(namesake) as other:
        assert salt_of(other, OWNER) != salt_of(server, OWNER)


def test_launch_key_of_an_earlier_version_is_private(server: LiveServer) -> None:
    headers = {"x-api-key": make(server, "launch@anna")}
    state = server.daemon.replicated_state
    [key] = state.api_keys.entries
    state.api_keys = ApiKeyTable((replace(key, shares_cache=True),))
    assert salt_of(server, headers) == key.hash
    assert "cannot share its cache" in create_key(server, "launch@x", shares_cache=True).text


@pytest.mark.slow
@pytest.mark.parametrize("path", [path for path in ROUTES if path not in ONLY_TOKENIZE])
def test_every_route_honors_cache_salt(server: LiveServer, path: str) -> None:
    for fields in ({}, {"cache_salt": "laura"}, {"cache_salt": "ben"}, {"cache_salt": "laura"}):
        httpx.post(server.url + path, json=BODIES[path] | fields | {"model": "demo"})
    salts = [tenant.cache_salt for tenant in server.daemon.ingress.tenants]
    assert [salts.index(salt) for salt in salts] == [0, 1, 2, 1]


def test_cache_salt_among_ollamas_options_is_refused(server: LiveServer) -> None:
    body = CHAT | {"model": "demo", "options": {"cache_salt": "laura"}}
    response = httpx.post(f"{server.url}/api/chat", json=body)
    assert (response.status_code, "options.cache_salt" in response.text) == (400, True)
