"""The layout of messages, and what remains of one for a guest."""

import httpx
import msgspec
import pytest

from pxd.api_types.status import ContextPrice
from pxd.model_options import ModelOptions
from pxd.serving.requests.generation import CannotLoad, ContextExceeded, Delta
from pxd.views.agents import format_context_warning
from pxd.views.messages import as_one_line, first_line, for_guest, sanitize_message, with_lines
from tests.api.access.key_requests import make
from tests.api.fakes import FakeDaemon, live_server, serving_status

OFFLINE = with_lines("ben is offline", "Start pxd there: `pxd start`")


def test_nested_message_has_one_remedy_per_line() -> None:
    message = with_lines(OFFLINE, "", OFFLINE, "Or wait")
    assert message == "ben is offline.\n  Start pxd there: `pxd start`\n  Or wait."
    assert first_line(message) == "ben is offline"
    assert as_one_line(message) == "ben is offline. Start pxd there: `pxd start`. Or wait."
    assert sanitize_message(f"{message}\n\x1b") == f"{message}\ufffd\ufffd"


def test_for_guest_strips_clauses_that_contain_pxd_commands() -> None:
    headline = "Waiting for ben: run `pxd start` there; qwen3.6:35b cannot answer"
    assert for_guest(headline) == "Waiting for ben; qwen3.6:35b cannot answer"


@pytest.mark.parametrize("is_guest", [False, True], ids=["local", "guest"])
def test_errors_and_page_omit_pxd_commands_only_for_guests(is_guest: bool) -> None:
    daemon = FakeDaemon()
    daemon.cluster.models[0] = msgspec.structs.replace(daemon.cluster.models[0], degraded=OFFLINE)
    paths = ("/v1/chat/completions", "/v1/messages", "/api/chat")
    daemon.ingress.refusals += [ContextExceeded(9, 8, OFFLINE, None) for _ in paths]
    daemon.ingress.scripts.append([OFFLINE, Delta("a", 1), Delta("b", 1), CannotLoad(OFFLINE)])
    body = {"model": "demo", "messages": [{"role": "user", "content": "a"}], "max_tokens": 9}
    with live_server(daemon) as server:
        headers = {"x-api-key": make(server, "laura")} if is_guest else {}
        with httpx.Client(base_url=server.url, headers=headers) as client:
            responses = [client.post(path, json=body) for path in paths]
            responses.append(client.post(paths[0], json=body | {"stream": True}))
            responses.append(client.get("/page/cluster"))
    for response in responses:
        assert "ben is offline" in response.text
        assert ("pxd start" in response.text) != is_guest


@pytest.mark.parametrize(
    ("native", "missing", "is_advised"), [(8192, 0, False), (131072, 1, False), (131072, 0, True)]
)
def test_longer_context_is_advised_only_if_it_would_be_accepted(
    native: int, missing: int, is_advised: bool
) -> None:
    model = msgspec.structs.replace(
        serving_status().models[0],
        options=ModelOptions(context=2048),
        native_context=native,
        agent_context_price=ContextPrice(missing_bytes=missing),
    )
    assert ("pxd set demo --context" in format_context_warning("Codex", model)) == is_advised
