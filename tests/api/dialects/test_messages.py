"""POST /v1/messages as Anthropic's client sees it."""

from collections.abc import Iterator

import anthropic
import pytest

from pxd.serving.requests.generation import Delta, GenerationFailed, Message
from tests.api.fakes import LiveServer

HELLO = [{"role": "user", "content": "hello there"}]
TEXT = [{"type": "text", "text": "What is it?"}]


@pytest.fixture
def claude(server: LiveServer) -> Iterator[anthropic.Anthropic]:
    with anthropic.Anthropic(base_url=server.url, api_key="none", max_retries=0) as client:
        yield client


def test_billing_header_block_is_dropped_from_the_system_prompt(
    server: LiveServer, claude: anthropic.Anthropic
) -> None:
    system = [
        {"type": "text", "text": "x-anthropic-billing-header: cc_version=2; cch=8f1a"},
        {"type": "text", "text": "Be brief.", "cache_control": {"type": "ephemeral"}},
    ]
    claude.messages.create(model="demo", max_tokens=5, messages=HELLO, system=system)
    [(_, prompt, generation)] = server.daemon.ingress.calls
    assert prompt == (Message("system", "Be brief."), Message("user", "hello there"))
    assert generation.max_tokens == 5


def test_billing_header_line_is_stripped_from_a_system_string(
    server: LiveServer, claude: anthropic.Anthropic
) -> None:
    system = "x-anthropic-billing-header: cch=8f1a\nBe brief."
    claude.messages.create(model="demo", max_tokens=5, messages=HELLO, system=system)
    assert server.daemon.ingress.calls[0][1][0] == Message("system", "Be brief.")


def test_thread_continuation_is_refused_as_unsupported(claude: anthropic.Anthropic) -> None:
    body = {"thread": {"type": "continue", "previous_message_id": "msg_1"}}
    with pytest.raises(anthropic.BadRequestError) as raised:
        claude.messages.create(model="demo", max_tokens=5, messages=HELLO, extra_body=body)
    assert raised.value.body["error"]["details"] == {"error_code": "thread_unsupported_request"}


def test_document_tool_error_and_redacted_blocks_convert_to_messages(
    server: LiveServer, claude: anthropic.Anthropic
) -> None:
    paper = {"type": "text", "media_type": "text/plain", "data": "A paper."}
    failed = {"type": "tool_result", "tool_use_id": "a", "is_error": True, "content": "no file"}
    turns = [
        {"role": "assistant", "content": [{"type": "redacted_thinking", "data": "x"}]},
        {
            "role": "user",
            "content": [failed, {"type": "document", "source": paper, "title": "T"}, *TEXT],
        },
        {"role": "ctx", "content": "It is late."},
    ]
    claude.messages.create(model="demo", max_tokens=5, messages=turns)
    assert server.daemon.ingress.calls[0][1] == (
        Message("assistant", ""),
        Message("tool", "Error: no file", tool_call_id="a"),
        Message("user", "T\nA paper.\nWhat is it?"),
        Message("user", "It is late."),
    )


@pytest.mark.parametrize("stream", [False, True])
def test_response_reports_stop_sequence_and_cache_read_tokens(
    server: LiveServer, claude: anthropic.Anthropic, stream: bool
) -> None:
    server.daemon.ingress.cached = 1
    server.daemon.ingress.scripts.append([Delta("so", 1), Delta("", 1, "stop", stopped_by="!")])
    options = {"model": "demo", "max_tokens": 5, "messages": HELLO, "stop_sequences": ["!"]}
    if stream:
        with claude.messages.stream(**options) as events:
            first = next(iter(events))
            answer = events.get_final_message()
        assert first.message.usage.cache_read_input_tokens == 1
    else:
        answer = claude.messages.create(**options)
    assert (answer.stop_reason, answer.stop_sequence) == ("stop_sequence", "!")
    assert (answer.usage.input_tokens, answer.usage.cache_read_input_tokens) == (1, 1)


def test_unknown_model_gets_anthropic_not_found_error(claude: anthropic.Anthropic) -> None:
    with pytest.raises(anthropic.NotFoundError) as caught:
        claude.messages.create(model="other", max_tokens=5, messages=HELLO)
    assert caught.value.body["error"]["type"] == "not_found_error"


def test_mid_stream_failure_raises_api_error_in_the_client(
    server: LiveServer, claude: anthropic.Anthropic
) -> None:
    server.daemon.ingress.scripts.append([Delta("so", 1), GenerationFailed("all heads gone")])
    with (
        pytest.raises(anthropic.APIStatusError, match="all heads gone"),
        claude.messages.stream(model="demo", max_tokens=5, messages=HELLO) as events,
    ):
        list(events)


def test_count_tokens_includes_system_and_messages(claude: anthropic.Anthropic) -> None:
    counted = claude.messages.count_tokens(model="demo", messages=HELLO, system="Be brief.")
    assert counted.input_tokens == 4
