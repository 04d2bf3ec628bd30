"""Every route of the app has a rule for keys, size and time, and keeps it."""

import httpx
import pytest
import trio

from pxd.api.access.rules import RuledRoute
from pxd.api.app import create_app
from pxd.bounds import MAX_TIMEOUT_S
from pxd.web.routes import STATIC, page_routes
from tests.api.fakes import TOKEN, FakeDaemon
from tests.checks.fault_injection.attacks import attacks

ROUTES = create_app(FakeDaemon(), page_routes).routes
OPEN = {"/health", "/page/enter", "/docs", "/docs/{topic}", "/page/katex/{name:path}"}
OPEN |= {f"/page/{file.name}" for file in STATIC.iterdir()}
OWNER = {"X-Pxd-Control": TOKEN}


@pytest.mark.slow
@pytest.mark.parametrize("index", range(len(ROUTES)), ids=lambda index: ROUTES[index].path)
async def test_every_route_enforces_its_auth_body_limit_and_timeout(
    index: int, autojump_clock: trio.testing.MockClock
) -> None:
    daemon = FakeDaemon(http="0.0.0.0:0")
    app = create_app(daemon, page_routes)
    route = app.routes[index]
    assert isinstance(route, RuledRoute), "give it a rule, see pxd/api/access/rules.py"
    rule, [method] = route.rule, route.methods - {"HEAD"}
    assert (rule.who == "anybody") == (route.path in OPEN)
    assert rule.max_body <= 64 << 20
    assert rule.timeout_s < 2 * MAX_TIMEOUT_S
    guest = {"x-api-key": (await daemon.api_keys.create("guest", None, (), 0)).key}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:

        async def status(headers: dict[str, str], body: bytes = b"{}") -> int:
            url = f"http://localhost{route.path.replace('{id:path}', 'demo')}"
            return (await client.request(method, url, headers=headers, content=body)).status_code

        if method == "POST":
            assert await status(OWNER, bytes(rule.max_body + 1)) == 413
        # From here on, whoever gets past the rule waits for ever.
        route.app = lambda *_: trio.sleep_forever()
        assert await status({}) == (504 if route.path in OPEN else 401)
        assert await status(guest) == (504 if route.path in OPEN or "user" in rule.roles else 403)
        began = trio.current_time()
        assert await status(OWNER) == 504
        assert trio.current_time() - began == pytest.approx(rule.timeout_s, abs=5)


def test_cluster_routes_are_owner_only_except_those_that_any_client_may_read() -> None:
    paths = {route.path for route in ROUTES if route.rule.who != "owner"}
    assert {path for path in paths if path.startswith("/cluster/")} == {
        "/cluster/status",
        "/cluster/planning",
        "/cluster/events",
        "/cluster/api-keys/role",
    }


def test_abuse_script_attacks_every_non_owner_route() -> None:
    tried = {attack.path for attack in attacks()}
    missed = {
        route.path
        for route in ROUTES
        if route.rule.who != "owner" and not any(map(route.path_regex.match, tried))
    }
    assert all("." in path for path in missed), "only further files of the page"
