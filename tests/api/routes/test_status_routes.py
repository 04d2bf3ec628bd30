"""Models, health, readiness, status, and who may control the daemon."""

import httpx
import msgspec
import openai
import pytest
from starlette.requests import Request

from pxd.api.access.control_token import require_control_token
from pxd.api.app import create_app
from pxd.api.errors import ApiError
from pxd.api_types.status import ClusterStatus, ModelView
from pxd.cluster.model_names import join_adapter
from pxd.doctor.findings import DoctorReport
from pxd.web.routes import page_routes
from tests.api.access.key_requests import chat
from tests.api.fakes import TICKET, TOKEN, FakeDaemon, LiveServer, node

CONTROL = {"X-Pxd-Control": TOKEN}


def test_models_list_and_retrieve_return_the_served_model(client: openai.OpenAI) -> None:
    [model] = client.models.list().data
    assert (model.id, model.object, model.owned_by) == ("demo", "model", "pxd")
    assert client.models.retrieve("demo") == model


@pytest.mark.parametrize("name", ["Qwen/Qwen3-8B", "/home/anna/my model"])
def test_a_model_name_may_be_a_path(server: LiveServer, client: openai.OpenAI, name: str) -> None:
    view = ModelView(name=name, state="waiting", reason="too big", layers=36, pipelines=[])
    server.daemon.cluster = msgspec.structs.replace(server.daemon.cluster, models=[view])
    assert client.models.retrieve(name).id == name


def test_a_model_with_an_adapter_names_its_parent(
    server: LiveServer, client: openai.OpenAI
) -> None:
    [demo] = server.daemon.cluster.models
    sql = msgspec.structs.replace(demo, name="sql", source=join_adapter("demo", "acme/sql"))
    server.daemon.cluster = msgspec.structs.replace(server.daemon.cluster, models=[demo, sql])
    parents = {each.id: each.to_dict()["parent"] for each in client.models.list().data}
    assert parents == {"demo": None, "sql": "demo"}


def test_retrieving_an_unknown_model_gets_404_model_not_found(client: openai.OpenAI) -> None:
    with pytest.raises(openai.NotFoundError) as caught:
        client.models.retrieve("nothing/like-it")
    assert caught.value.code == "model_not_found"


def test_healthz_and_readyz_succeed_on_a_ready_cluster(server: LiveServer) -> None:
    assert httpx.get(f"{server.url}/healthz").json() == {"status": "ok"}
    response = httpx.get(f"{server.url}/readyz")
    assert (response.status_code, response.json()) == (200, {"status": "ready"})


@pytest.mark.parametrize(
    ("epoch", "models", "reason"),
    [
        (None, [], "the cluster has no plan yet"),
        ("1.1@a", [], "no model is pinned"),
        (
            "1.1@a",
            [ModelView(name="m", state="waiting", reason="2 GiB missing", layers=1, pipelines=[])],
            "m is waiting to load: 2 GiB missing",
        ),
    ],
)
def test_readyz_gets_503_with_a_reason_while_no_model_is_ready(
    server: LiveServer, epoch: str | None, models: list[ModelView], reason: str
) -> None:
    server.daemon.cluster = msgspec.structs.replace(
        server.daemon.cluster, epoch=epoch, models=models
    )
    response = httpx.get(f"{server.url}/readyz")
    assert response.status_code == 503
    assert int(response.headers["retry-after"]) > 0
    assert response.json() == {"status": "not ready", "reason": reason}
    assert httpx.get(f"{server.url}/healthz").status_code == 200


def test_readyz_gets_503_while_the_node_is_leaving(server: LiveServer) -> None:
    cluster = server.daemon.cluster
    nodes = [
        msgspec.structs.replace(node, leaving=node.id == cluster.self_id) for node in cluster.nodes
    ]
    server.daemon.cluster = msgspec.structs.replace(cluster, nodes=nodes)
    response = httpx.get(f"{server.url}/readyz")
    assert (response.status_code, "leaving" in response.text) == (503, True)


@pytest.mark.parametrize(
    ("own", "other", "status"),
    [
        pytest.param({}, {}, 503, id="another-can-serve"),
        pytest.param({"shares_api": True}, {"shares_api": True}, 503, id="both-are-shared"),
        pytest.param({"shares_api": True}, {}, 200, id="clients-cannot-reach-the-other"),
        pytest.param({}, {"drained": True}, 200, id="all-are-drained"),
        pytest.param({}, {"leaving": True}, 200, id="the-other-is-leaving"),
        pytest.param({}, {"state": "dead"}, 200, id="the-other-is-offline"),
    ],
)
def test_drained_node_is_ready_only_if_no_other_can_take_its_clients(
    server: LiveServer, own: dict, other: dict, status: int
) -> None:
    nodes = [node("anna", drained=True, **own), node("ben", **other)]
    server.daemon.cluster = msgspec.structs.replace(server.daemon.cluster, nodes=nodes)
    assert httpx.get(f"{server.url}/readyz").status_code == status
    assert chat(server, "none").status_code == 200


def test_status_route_returns_cluster_status_as_json(server: LiveServer) -> None:
    content = httpx.get(f"{server.url}/cluster/status").content
    assert msgspec.json.decode(content, type=ClusterStatus) == server.daemon.status()
    assert {"self", "leader", "term", "epoch", "nodes", "models"} <= msgspec.json.decode(
        content
    ).keys()


@pytest.mark.parametrize("path", ["/v1/models", "/healthz", "/cluster/status"])
def test_get_routes_answer_head_and_options_without_cors_headers(
    server: LiveServer, path: str
) -> None:
    head = httpx.head(server.url + path)
    assert (head.status_code, head.content) == (200, b"")
    options = httpx.options(server.url + path, headers={"origin": "http://evil.example"})
    assert options.status_code == 204
    assert options.headers["allow"] == "GET, HEAD, OPTIONS"
    assert not [name for name in options.headers if name.startswith("access-control")]


def test_errors_of_routing_have_openais_shape(server: LiveServer) -> None:
    missing = httpx.get(f"{server.url}/v2/x")
    assert missing.status_code == 404
    assert missing.json()["error"]["code"] == "unknown_url"
    wrong = httpx.get(f"{server.url}/v1/chat/completions")
    assert wrong.status_code == 405
    assert wrong.headers["allow"] == "OPTIONS, POST"
    assert wrong.json()["error"]["type"] == "invalid_request_error"


def test_ticket_route_returns_the_ticket_with_no_store(server: LiveServer) -> None:
    response = httpx.get(f"{server.url}/cluster/ticket", headers=CONTROL)
    assert response.json() == {"ticket": TICKET}
    assert response.headers["cache-control"] == "no-store"


def test_doctor_route_returns_the_report_with_no_store(server: LiveServer) -> None:
    response = httpx.get(f"{server.url}/cluster/doctor", headers=CONTROL)
    assert msgspec.json.decode(response.content, type=DoctorReport) == server.daemon.examined
    assert response.headers["cache-control"] == "no-store"


def test_stop_route_returns_202_and_stops_the_daemon_gracefully(server: LiveServer) -> None:
    response = httpx.post(f"{server.url}/cluster/stop", headers=CONTROL)
    assert (response.status_code, response.json()["within"]) == (202, 20.0)
    assert server.daemon.stopped.is_set()
    assert not server.daemon.at_once
    server.join()


def test_stop_route_with_now_skips_the_grace_period(server: LiveServer) -> None:
    url, server.daemon.ends_when_stopped = f"{server.url}/cluster/stop", False
    assert httpx.post(url, headers=CONTROL, json={"now": "x"}).status_code == 400
    assert httpx.post(url, headers=CONTROL, json={"now": True}).json()["within"] == 0.0
    assert server.daemon.at_once


CONTROL_ROUTES = [
    ("GET", "/cluster/ticket"),
    ("GET", "/cluster/doctor"),
    ("GET", "/cluster/engine-failures"),
    ("POST", "/cluster/stop"),
    ("POST", "/cluster/restart"),
    ("POST", "/cluster/logs"),
    ("POST", "/cluster/steps"),
    ("POST", "/cluster/models/set"),
    ("POST", "/cluster/models/show"),
    ("POST", "/cluster/models/create"),
    ("POST", "/cluster/key/rotate"),
    ("GET", "/cluster/requests"),
    ("POST", "/cluster/requests/cancel"),
    ("GET", "/cluster/api-keys"),
    ("GET", "/cluster/api-keys/usage"),
    ("POST", "/cluster/api-keys/set"),
    ("POST", "/cluster/api-keys/create"),
    ("POST", "/cluster/api-keys/revoke"),
    ("POST", "/cluster/api-keys/launch"),
    ("GET", "/cluster/sharing"),
    ("POST", "/cluster/sharing/on"),
    ("POST", "/cluster/sharing/off"),
    ("POST", "/cluster/kick"),
    ("POST", "/cluster/pardon"),
    ("POST", "/cluster/forget"),
    ("GET", "/cluster/bans"),
    ("POST", "/cluster/sign-in"),
    ("GET", "/cluster/recommendations"),
    ("GET", "/cluster/models/local"),
    ("GET", "/cluster/started"),
    ("GET", "/cluster/invited"),
    ("POST", "/cluster/invite"),
    ("POST", "/cluster/join"),
    ("POST", "/cluster/drain"),
    ("POST", "/cluster/drain/cost"),
    ("POST", "/cluster/resume"),
    ("POST", "/cluster/models/use"),
    ("POST", "/cluster/models/stop"),
    ("POST", "/cluster/models/unpin"),
    ("POST", "/cluster/models/add"),
    ("POST", "/cluster/models/cancel"),
    ("POST", "/cluster/models/give-up"),
    ("POST", "/cluster/models/retry"),
    ("POST", "/cluster/models/remove"),
    ("POST", "/cluster/models/search"),
]


def test_control_routes_list_covers_every_non_public_cluster_route() -> None:
    public = {"/cluster/status", "/cluster/planning", "/cluster/events", "/cluster/api-keys/role"}
    paths = {route.path for route in create_app(FakeDaemon(), page_routes).routes}
    control = {path for path in paths - public if path.startswith("/cluster/")}
    assert control == {path for _, path in CONTROL_ROUTES}


@pytest.mark.slow
@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"X-Pxd-Control": "1"},
        {"X-Pxd-Control": TOKEN[:-1]},
        {"X-Pxd-Control": "t\u00f6ken".encode("latin-1")},
        CONTROL | {"Host": "rebound.example:8470"},
        CONTROL | {"X-Forwarded-For": "203.0.113.5"},
    ],
)
def test_control_routes_refuse_bad_token_foreign_host_or_proxy(
    server: LiveServer, headers: dict[str, str | bytes]
) -> None:
    for method, path in CONTROL_ROUTES:
        response = httpx.request(method, server.url + path, headers=headers)
        refusal = (401, "invalid_api_key") if "X-Forwarded-For" in headers else (403, "forbidden")
        assert (response.status_code, response.json()["error"]["code"]) == refusal
        assert TICKET not in response.text
    assert not server.daemon.stopped.is_set()
    assert (server.daemon.replicated_state.grace, server.daemon.replicated_state.bans) == (None, [])
    assert not server.daemon.drains.drained
    assert server.daemon.served_models.choice.names == ("demo",)


def allowed(client: str, server: str, host: str | None, **headers: str) -> bool:
    fields = {"x-pxd-control": TOKEN} | ({"host": host} if host is not None else {}) | headers
    scope = {
        "type": "http",
        "client": (client, 50000),
        "server": (server, 8470),
        "headers": [(name.encode(), value.encode()) for name, value in fields.items()],
    }
    try:
        require_control_token(Request(scope), TOKEN)
    except ApiError:
        return False
    return True


@pytest.mark.parametrize(
    ("client", "server", "host", "expected"),
    [
        ("127.0.0.1", "127.0.0.1", "127.0.0.1:8470", True),
        ("127.0.0.1", "127.0.0.1", "localhost", True),
        ("127.0.0.1", "127.0.0.1", "LOCALHOST.:8470", True),
        ("127.0.0.1", "127.0.0.1", "127.9.9.9:8470", True),
        ("::1", "::1", "[::1]:8470", True),
        ("::ffff:127.0.0.1", "::ffff:127.0.0.1", "127.0.0.1:8470", True),
        # The daemon listens on a LAN address only, and is called from its own machine.
        ("192.168.1.5", "192.168.1.5", "192.168.1.5:8470", True),
        ("192.168.1.6", "192.168.1.5", "192.168.1.5:8470", False),
        ("192.168.1.6", "192.168.1.5", "localhost", False),
        ("127.0.0.1", "127.0.0.1", "evil.example", False),
        ("127.0.0.1", "127.0.0.1", "127.0.0.1.evil.example", False),
        ("127.0.0.1", "127.0.0.1", "localhost.evil.example:8470", False),
        ("127.0.0.1", "127.0.0.1", "192.168.1.5:8470", False),
        ("127.0.0.1", "127.0.0.1", "", False),
        ("127.0.0.1", "127.0.0.1", None, False),
        ("127.0.0.1", "127.0.0.1", "[::1", True),
    ],
)
def test_require_control_token_needs_a_local_client_and_host_header(
    client: str, server: str, host: str | None, expected: bool
) -> None:
    assert allowed(client, server, host) is expected


def test_require_control_token_refuses_forwarded_and_via_headers() -> None:
    assert not allowed("127.0.0.1", "127.0.0.1", "127.0.0.1", forwarded="for=203.0.113.5")
    assert not allowed("127.0.0.1", "127.0.0.1", "127.0.0.1", via="1.1 proxy")
