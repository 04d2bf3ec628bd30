"""The routes with which the pxd command changes things."""

from typing import Any

import httpx
import pytest

from tests.api.fakes import PEERS, TOKEN, LiveServer

CONTROL = {"X-Pxd-Control": TOKEN}


def post(server: LiveServer, path: str, body: Any) -> httpx.Response:
    return httpx.post(f"{server.url}/cluster/{path}", json=body, headers=CONTROL)


def test_drain_and_resume_toggle_the_nodes_drained_state(server: LiveServer) -> None:
    node = {"id": PEERS["ben"], "name": "ben"}
    answer = post(server, "drain", {"node": "ben"})
    assert answer.headers["cache-control"] == "no-store"
    assert answer.json() == {
        "node": node,
        "drained": True,
        "changed": True,
        "forced": False,
        "until": None,
    }
    assert server.daemon.drains.drained
    assert post(server, "drain", {"node": "ben"}).json()["changed"] is False
    assert post(server, "resume", {"node": "ben"}).json()["drained"] is False
    assert not server.daemon.drains.drained


def test_models_use_and_stop_change_the_served_models(server: LiveServer) -> None:
    answer = post(server, "models/use", {"model": "other"}).json()
    assert answer == {
        "model": "other",
        "names": ["demo", "other"],
        "outgoing": [],
        "changed": True,
        "left_out": [],
        "options": {},
        "on_demand": False,
        "notes": [],
        "load": "other",
    }
    only = post(server, "models/use", {"model": "third", "only": True}).json()
    assert (only["names"], only["outgoing"]) == (["third"], ["demo", "other"])
    # To stop the new model before it serves is to cancel the switch.
    assert post(server, "models/stop", {"model": "third"}).json()["names"] == ["demo", "other"]


def test_models_add_starts_a_download_and_remove_reports_freed_space(server: LiveServer) -> None:
    added = post(server, "models/add", {"model": "other"}).json()
    assert added == {
        "name": "other",
        "variant_of": "",
        "state": "fetching",
        "progress": 0.0,
        "reason": "",
        "notes": [],
        "fits": True,
    }
    assert server.daemon.models.names == ["other"]
    removed = post(server, "models/remove", {"model": "other"}).json()
    assert removed["message"].startswith("other is removed. Freed 3.0 GiB on ben.")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "body", "status", "code"),
    [
        ("drain", {"node": "nobody"}, 404, "unknown_node"),
        ("resume", {"node": "nobody"}, 404, "unknown_node"),
        ("drain", {"node": ""}, 400, "bad_request"),
        ("drain", {"node": "ben", "seconds": 0}, 400, "bad_request"),
        ("models/use", {"model": "nonsense"}, 400, "bad_model"),
        ("models/use", {"model": ""}, 400, "bad_request"),
        ("models/use", {"model": "x" * 513}, 400, "bad_request"),
        ("models/use", {}, 400, "bad_request"),
        ("models/stop", {"model": "unheard-of"}, 404, "model_not_found"),
        ("models/add", {"model": "nonsense"}, 400, "bad_model"),
        ("models/add", {"model": "x" * 513}, 400, "bad_request"),
        ("models/remove", {"model": "needed"}, 409, "in_use"),
    ],
)
def test_invalid_drain_and_model_requests_get_4xx_with_an_error_code(
    server: LiveServer, path: str, body: Any, status: int, code: str
) -> None:
    response = post(server, path, body)
    assert (response.status_code, response.json()["error"]["code"]) == (status, code)


def test_drain_of_an_unreachable_node_gets_503(server: LiveServer) -> None:
    server.daemon.drains.unreachable = True
    assert post(server, "drain", {"node": "ben"}).status_code == 503


def test_key_rotate_returns_generation_grace_and_confirmations(server: LiveServer) -> None:
    response = post(server, "key/rotate", {"grace": 3600})
    assert response.status_code == 200
    assert response.headers["cache-control"] == "no-store"
    assert response.json() == {
        "generation": 1,
        "grace": 3600.0,
        "confirmations": {
            "confirmed": [{"id": PEERS["ben"], "name": "ben"}],
            "unconfirmed": [{"id": PEERS["carl"], "name": "carl"}],
        },
        "superseded": False,
    }
    assert server.daemon.replicated_state.grace == 3600


def test_kick_adds_a_ban_and_pardon_removes_it(server: LiveServer) -> None:
    answer = post(server, "kick", {"node": "ben"}).json()
    assert (answer["node"], answer["banned"]) == ({"id": PEERS["ben"], "name": "ben"}, True)
    assert answer["rotation"]["grace"] == 0
    listed = httpx.get(f"{server.url}/cluster/bans", headers=CONTROL).json()
    assert listed == {"bans": [{"id": PEERS["ben"], "name": "ben", "by": PEERS["anna"]}]}
    assert post(server, "kick", {"node": "ben", "rotate": True}).json()["rotation"]["grace"] == 0
    assert post(server, "pardon", {"node": "ben"}).json()["banned"] is False
    assert httpx.get(f"{server.url}/cluster/bans", headers=CONTROL).json() == {"bans": []}


@pytest.mark.parametrize(
    ("path", "body", "status", "code"),
    [
        ("kick", {"node": "nobody"}, 404, "unknown_node"),
        ("pardon", {"node": "nobody"}, 404, "unknown_node"),
        ("kick", {"node": "anna"}, 409, "own_node"),
        ("kick", {"node": ""}, 400, "bad_request"),
        ("kick", {"node": "x" * 129}, 400, "bad_request"),
        ("kick", {"node": "ben", "grace": 1}, 400, "bad_request"),
        ("kick", {}, 400, "bad_request"),
        ("key/rotate", {"grace": -1}, 400, "bad_request"),
        ("key/rotate", {"grace": 1e12}, 400, "bad_grace"),
        ("key/rotate", [], 400, "bad_request"),
    ],
)
def test_invalid_kick_pardon_and_rotate_get_4xx_and_change_nothing(
    server: LiveServer, path: str, body: Any, status: int, code: str
) -> None:
    response = post(server, path, body)
    assert (response.status_code, response.json()["error"]["code"]) == (status, code)
    assert (server.daemon.replicated_state.grace, server.daemon.replicated_state.bans) == (None, [])
