"""Who may use each route, and what an admin key may do there."""

import re

import httpx
import pytest
import trio
from msgspec.structs import replace
from starlette.responses import Response

from pxd.admin.usage.files import Counts
from pxd.api.app import create_app
from pxd.api_types.stored import PulledModelView
from pxd.cluster.api_keys import KEY_LIMITS, ApiKey, ApiKeyTable
from pxd.cluster.bans import Ban
from pxd.web.routes import STATIC, page_routes
from tests.api.fakes import TOKEN, FakeDaemon

ROLES = ("user", "metrics", "admin")
TABLE = {
    "keyless user metrics admin owner": """
        /health /docs /docs/{topic} /page/enter /page/katex/{name:path}""",
    "user metrics admin owner": """
        /healthz /readyz /metrics /cluster/api-keys/usage /cluster/api-keys/role""",
    "user admin owner": """
        / /v1/models /v1/models/{id:path} /api/version /api/tags /api/ps /api/show
        /cluster/status /cluster/events /cluster/planning /page/whole /page/cluster
        /page/markdown /page/agents""",
    "user owner": """
        /v1/chat/completions /v1/completions /v1/embeddings /v1/rerank /v2/rerank /v1/responses
        /v1/responses/input_tokens /v1/messages /v1/messages/count_tokens /api/chat /api/generate
        /api/embed /api/embeddings /api/pull /api/delete /tokenize /detokenize /apply-template
        /page/pdf /page/text /v1/reranking /api/create /api/copy""",
    "admin owner": """
        /cluster/recommendations /cluster/requests /cluster/requests/cancel /cluster/api-keys
        /cluster/api-keys/create /cluster/api-keys/set /cluster/api-keys/revoke /cluster/drain
        /cluster/drain/cost /cluster/resume /cluster/models/use /cluster/models/unpin
        /cluster/models/stop /cluster/models/show /cluster/models/set /cluster/models/add
        /cluster/models/search /cluster/models/cancel /cluster/models/remove
        /cluster/models/retry /cluster/models/create""",
    "owner": """
        /cluster/doctor /cluster/engine-failures /cluster/ticket /cluster/started /cluster/invite
        /cluster/invited /cluster/join /cluster/bans /cluster/sign-in /cluster/stop /cluster/restart
        /cluster/logs /cluster/steps /cluster/key/rotate /cluster/api-keys/launch /cluster/sharing
        /cluster/sharing/on /cluster/sharing/off /cluster/kick /cluster/forget /cluster/pardon
        /cluster/models/local /page/leave /page/doctor /page/invite /page/search /page/local-models
        /page/recommendations /page/keys /page/new-key /page/model-settings
        /cluster/models/give-up""",
}
"""The callers that get past each route's rule, on a node that is shared."""


class Node:
    def __init__(self, daemon: FakeDaemon) -> None:
        self.daemon = daemon
        self.app = create_app(daemon, page_routes)
        self.headers = {"keyless": {}, "owner": {"X-Pxd-Control": TOKEN}}

    async def ask(
        self,
        caller: str,
        path: str,
        body: dict | None = None,
        *,
        method: str = "",
        base: str = "http://localhost",
        peer: str = "127.0.0.1",
        headers: tuple = (),
    ) -> httpx.Response:
        transport = httpx.ASGITransport(self.app, client=(peer, 50000))
        async with httpx.AsyncClient(transport=transport) as client:
            return await client.request(
                method or ("GET" if body is None else "POST"),
                base + path,
                json=body,
                headers=[*self.headers[caller].items(), *headers],
            )


@pytest.fixture
async def node(nursery: trio.Nursery, tmp_path) -> Node:
    node = Node(FakeDaemon(http="0.0.0.0:0", data_dir=tmp_path))
    await nursery.start(node.daemon.network.run)
    for role in ROLES:
        created = await node.daemon.api_keys.create(role, None, (), 0, role=role)
        node.headers[role] = {"x-api-key": created.key}
    return node


@pytest.mark.slow
async def test_every_route_with_every_role(node: Node, autojump_clock) -> None:
    expected = {path: who for who, paths in TABLE.items() for path in paths.split()}
    expected |= {f"/page/{file.name}": expected["/health"] for file in STATIC.glob("*.*")}
    found = {}
    for route in node.app.routes:
        route.app = Response(status_code=204)
        [method] = route.methods - {"HEAD"}
        admitted = []
        for caller in ("keyless", *ROLES, "owner"):
            response = await node.ask(caller, re.sub(r"\{.*\}", "x", route.path), method=method)
            assert response.status_code in (204, 401 if caller == "keyless" else 403), route.path
            admitted += [caller] * (response.status_code == 204)
        found[route.path] = " ".join(admitted)
    assert found == expected, "a new route needs its line in the table"


HTTPS = ("x-forwarded-proto", "https")
HTTP = ("x-forwarded-proto", "http")
FORWARDED = ("x-forwarded-for", "127.0.0.1")


@pytest.mark.parametrize(
    ("base", "peer", "headers", "status"),
    [
        ("http://localhost", "127.0.0.1", (), 200),
        ("http://localhost", "127.0.0.1", (HTTPS, FORWARDED), 200),
        ("https://192.0.2.1", "192.0.2.2", (), 200),
        ("http://192.0.2.1", "192.0.2.2", (), 403),
        ("http://192.0.2.1", "192.0.2.1", (), 403),
        ("http://localhost", "192.0.2.2", (HTTPS,), 403),
        ("http://localhost", "127.0.0.1", (FORWARDED,), 403),
        ("http://localhost", "127.0.0.1", (HTTPS, HTTP), 403),
        ("https://localhost", "127.0.0.1", (HTTP,), 403),
    ],
)
async def test_admin_key_needs_tls_or_loopback(node: Node, base, peer, headers, status) -> None:
    for path in ("/cluster/api-keys", "/cluster/status"):
        response = await node.ask("admin", path, base=base, peer=peer, headers=headers)
        assert response.status_code == status
        assert status == 200 or "only over TLS" in response.text


@pytest.mark.parametrize(("url", "status"), [("http://a.example", 403), ("https://a.example", 200)])
async def test_loopback_does_not_count_behind_a_plain_proxy(node: Node, url, status) -> None:
    await node.daemon.sharing.share(url)
    for headers in ((), (("x-forwarded-proto", "https"),)):
        response = await node.ask("admin", "/cluster/api-keys", headers=headers)
        assert response.status_code == status


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("api-keys/create", {"name": "second", "role": "admin"}),
        ("api-keys/create", {"name": "second", "models": ["/models/a"]}),
        ("api-keys/set", {"name": "user", "role": "admin"}),
        ("api-keys/set", {"name": "admin", "expires_in": None}),
        ("api-keys/revoke", {"name": "admin"}),
        ("models/use", {"model": "acme/tiny", "trust_remote_code": True}),
        ("models/use", {"model": "/models/a"}),
        ("models/use", {"model": "hf.co//models/a"}),
        ("models/add", {"model": "models/../../a"}),
        ("models/add", {"model": "acme/tiny+/models/adapter"}),
        ("models/show", {"model": "~/a"}),
    ],
)
async def test_admin_key_is_refused_what_is_the_owners(node: Node, path: str, body: dict) -> None:
    keys = node.daemon.replicated_state.api_keys
    assert (await node.ask("admin", f"/cluster/{path}", body)).status_code == 403
    assert node.daemon.replicated_state.api_keys == keys
    assert not node.daemon.models.asked


async def test_admin_key_pulls_only_from_the_hub_and_sees_no_path(node: Node) -> None:
    (await node.ask("admin", "/cluster/models/add", {"model": "acme/tiny"})).raise_for_status()
    assert node.daemon.models.asked == [("acme/tiny", True)]
    removed = await node.ask("admin", "/cluster/models/remove", {"model": "tiny"})
    assert removed.json()["copies"][0]["left"] == [".../cache"]


async def test_key_from_an_admin_key_is_as_suspect_as_a_changed_one(node: Node) -> None:
    """A kicked machine could use its admin key on a member that is away; see `KeyChange`."""
    await node.ask("admin", "/cluster/api-keys/create", {"name": "new"})
    entries = node.daemon.replicated_state.api_keys.entries
    assert [key.name for key in entries if key.changed] == ["new"]


@pytest.mark.parametrize("who", ["owner", "admin"])
async def test_events_name_what_a_command_has_changed_and_nothing_else(
    node: Node, who: str
) -> None:
    node.daemon.cluster = replace(
        node.daemon.cluster, added=[PulledModelView(name="acme/old", state="here")]
    )
    commands = [
        ("resume", {"node": "ben"}, ""),
        ("drain", {"node": "ben", "force": True}, "drained ben by force"),
        ("drain", {"node": "ben", "force": True}, ""),
        ("drain", {"node": "nobody"}, ""),
        ("resume", {"node": "ben"}, "resumed ben"),
        ("requests/cancel", {"key": "user"}, ""),
        ("requests/cancel", {"id": "none"}, ""),
        ("models/stop", {"model": "unloaded"}, ""),
        ("models/stop", {"model": "demo"}, "unloaded demo"),
        ("models/add", {"model": "acme/old"}, ""),
        ("models/add", {"model": "acme/nonsense"}, ""),
        ("models/add", {"model": "acme/new"}, "pulled acme/new"),
        ("models/remove", {"model": "needed"}, ""),
        ("models/remove", {"model": "tiny"}, "removed tiny"),
    ]
    for path, body, _ in commands:
        await node.ask(who, f"/cluster/{path}", body)
    assert node.daemon.replicated_state.announced == [text for *_, text in commands if text]


LIMITS = {
    "models": ["demo"],
    "parallel": 2,
    "tokens_per_day": 9,
    "max_tokens": 9,
    "no_load": True,
    "shares_cache": True,
}


@pytest.mark.parametrize("field", LIMITS)
async def test_a_limit_that_means_nothing_for_a_role_is_refused_by_name(node: Node, field) -> None:
    limit = {field: LIMITS[field]}
    (await node.ask("owner", "/cluster/api-keys/set", {"name": "user", **limit})).raise_for_status()
    before = node.daemon.replicated_state.api_keys
    for verb, body in (
        ("create", {"name": "new", "role": "admin", **limit}),
        ("create", {"name": "new", "role": "metrics", **limit}),
        ("set", {"name": "admin", **limit}),
        ("set", {"name": "user", "role": "admin"}),
    ):
        response = await node.ask("owner", f"/cluster/api-keys/{verb}", body)
        assert response.status_code == 400
        assert f"--{KEY_LIMITS[field]}" in response.json()["error"]["message"]
    assert node.daemon.replicated_state.api_keys == before


async def test_a_stored_admin_key_with_models_works_only_once_they_are_lifted(node: Node) -> None:
    [key] = node.daemon.api_keys.find_by_name("admin")
    limited = key.with_limits(key.stamp + 1, {"models": ("demo",)})
    await node.daemon.replicated_state.change_api_keys(limited)
    assert (await node.ask("admin", "/cluster/api-keys")).status_code == 403
    await node.ask("owner", "/cluster/api-keys/set", {"name": "admin", "models": []})
    assert (await node.ask("admin", "/cluster/api-keys")).status_code == 200


async def test_a_key_gets_the_admin_role_only_where_it_was_made(node: Node) -> None:
    await node.daemon.replicated_state.change_api_keys(ApiKey(False, 1, b"l" * 32, "far", "desk"))
    for name, status in (("far", 403), ("user", 200)):
        response = await node.ask("owner", "/cluster/api-keys/set", {"name": name, "role": "admin"})
        assert response.status_code == status


def test_kick_revokes_the_admin_keys_that_were_made_there() -> None:
    keys = (ApiKey(False, 1, role[0].encode() * 32, role, "ben", role=role) for role in ROLES)
    table = ApiKeyTable(tuple(keys)).apply_bans([Ban("ben", 1, True, "anna")])
    assert {key.name for key in table.valid_keys(0)} == {"user", "metrics"}


async def test_key_reads_only_its_own_usage_and_budget(node: Node) -> None:
    table = node.daemon.replicated_state
    limited = (
        key.with_limits(key.stamp + 1, {"tokens_per_day": 9}) for key in table.api_keys.entries
    )
    await table.change_api_keys(*limited)
    for key in (*node.daemon.replicated_state.api_keys.entries, None):
        with node.daemon.usage.ledger.meter(key, "demo", lambda: Counts(1, 2, 0, 3)):
            pass
    for role, seen in (("user", 1), ("metrics", 1), ("admin", 4)):
        report = (await node.ask(role, "/cluster/api-keys/usage")).json()
        assert len(report["usage"]) == seen
        if seen == 1:
            [row], [budget] = report["usage"], report["budgets"]
            assert (row["key"], budget["key"], budget["spent_today"]) == (role, role, 5)


async def test_refusals_are_logged_at_a_bounded_rate_without_secrets(
    node: Node, caplog: pytest.LogCaptureFixture, autojump_clock
) -> None:
    await node.ask("metrics", "/v1/models")
    await node.daemon.api_keys.revoke("user")
    secret = node.headers["user"]["x-api-key"]
    await node.ask("user", f"/v1/models/{secret}", headers=[("x-forwarded-for", f"::1%{secret}")])
    for _ in range(50):
        await node.ask("keyless", "/v1/models", headers=[("x-api-key", "pxd-mistyped")])
    await trio.sleep(10)
    await node.ask("keyless", "/v1/models")
    lines = [record.message for record in caplog.records if record.name.endswith("refusal_log")]
    assert lines[0] == "refused the API key metrics from 127.0.0.1, with 403 at /v1/models"
    assert lines[1].startswith("refused the revoked API key user")
    assert len(lines) == 21
    assert "32 earlier refusals" in lines[-1]
    assert "pxd-" not in "".join(lines)
