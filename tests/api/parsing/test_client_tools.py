"""Tools of all types: offered to the model, called in the client's form, and read from history."""

import json
from typing import Any

import anthropic
import jsonschema
import openai
import pytest
from openai.types.chat import ChatCompletion
from openai.types.responses import Response, ResponseStreamEvent
from pydantic import TypeAdapter

from pxd.api.dialects import chat_completions, messages, responses
from pxd.api.parsing.client_tools import skip_server_tools
from pxd.api.parsing.message_content import MISSING_SUMMARY
from pxd.serving.requests.generation import CallDelta, Delta, InvalidRequest, Message
from tests.api.fakes import LiveServer

ASKED = {"role": "user", "content": "Go."}
GRAMMAR = {"syntax": "lark", "definition": 'start: "*** Begin Patch"'}
PATCH = {"type": "custom", "name": "patch", "format": {"type": "grammar", **GRAMMAR}}
EVENTS = {"type": "function", "name": "events", "parameters": {"type": "object"}}
CALENDAR = {"type": "namespace", "name": "cal", "description": "Dates.", "tools": [EVENTS, PATCH]}
SEARCH = {"type": "tool_search", "execution": "client", "parameters": {"type": "object"}}
EDIT = {"type": "update_file", "path": "a", "diff": "@@"}
RAN = {"stdout": "It is done.", "stderr": "", "outcome": {"type": "exit", "exit_code": 0}}
DONE = {"output": "It is done."}


def calls(server: LiveServer, name: str, arguments: Any) -> None:
    call = CallDelta(0, json.dumps(arguments), "c1", name)
    server.daemon.ingress.scripts.append([Delta("", 1, "stop", calls=(call,))])


def check_history(server: LiveServer, name: str, arguments: Any, result: str) -> None:
    _, (_, called, answered), generation = server.daemon.ingress.calls[-1]
    [call] = called.calls
    assert (call.name, json.loads(call.arguments)) == (name, arguments)
    assert answered.tool_call_id == call.id == "c1"
    assert result in answered.content
    [tool] = [tool for tool in generation.tools if tool.name == name]
    jsonschema.validate(arguments, tool.parameters)


RESPONSES = [
    (CALENDAR, "cal__events", {}, {"type": "function_call", "namespace": "cal", "name": "events"}),
    (PATCH, "patch", {"input": 'a\n"'}, {"type": "custom_tool_call", "input": 'a\n"'}),
    (CALENDAR, "cal__patch", {"input": "a"}, {"type": "custom_tool_call", "namespace": "cal"}),
    ({"type": "local_shell"}, "local_shell", {"command": ["ls"]}, {"type": "local_shell_call"}),
    ({"type": "shell"}, "shell", {"commands": ["ls"]}, {"type": "shell_call"}),
    ({"type": "apply_patch"}, "apply_patch", EDIT, {"type": "apply_patch_call", "operation": EDIT}),
    (SEARCH, "tool_search", {"q": "a"}, {"type": "tool_search_call", "arguments": {"q": "a"}}),
]
RESULTS = {
    "shell_call": {"output": [RAN]},
    "tool_search_call": {"type": "tool_search_output", "tools": [EVENTS | {"name": "is_done"}]},
}


@pytest.mark.slow
@pytest.mark.parametrize("stream", [False, True])
def test_responses_api_round_trips_every_client_tool_type(
    server: LiveServer, client: openai.OpenAI, stream: bool
) -> None:
    event_type = TypeAdapter(ResponseStreamEvent)
    for tool, name, arguments, expected in RESPONSES:
        calls(server, name, arguments)
        body = {"model": "demo", "tools": [tool, {"type": "web_search"}]}
        answer = client.responses.create(input=[ASKED], stream=stream, **body)
        if stream:
            *_, last = (event_type.validate_python(event.to_dict()) for event in answer)
            answer = last.response
        [item] = Response.model_validate(answer.to_dict()).to_dict()["output"]
        assert item.items() >= expected.items()
        kind = item["type"]
        result = {"type": f"{kind}_output", "call_id": "c1", **RESULTS.get(kind, DONE)}
        for history in (
            {"input": [ASKED, item, result]},
            {"input": [result], "previous_response_id": answer.id},
        ):
            client.responses.create(**history, **body)
            check_history(server, name, arguments, "done")
    assert [tool.name for tool in server.daemon.ingress.calls[-1][2].tools][-1] == "is_done"


def test_malformed_tool_call_is_repaired_or_sent_as_function_call(
    server: LiveServer, client: openai.OpenAI
) -> None:
    """A missing namespace or another key does no harm; the agent hears of anything worse."""
    for name, arguments, expected in (
        ("events", {}, {"name": "events", "namespace": "cal"}),
        ("cal__patch", {"patch": "a"}, {"input": "a"}),
        ("shell", {"commands": "ls"}, {"type": "function_call", "name": "shell"}),
    ):
        calls(server, name, arguments)
        tools = [CALENDAR, {"type": "shell"}]
        [item] = client.responses.create(model="demo", input="Go.", tools=tools).output
        assert item.to_dict().items() >= expected.items()


def test_chat_completions_round_trips_a_custom_tool_call(
    server: LiveServer, client: openai.OpenAI
) -> None:
    form = {"type": "grammar", "grammar": GRAMMAR}
    tool = {"type": "custom", "custom": {"name": "patch", "format": form}}
    body = {"model": "demo", "tools": [tool], "tool_choice": tool}
    calls(server, "patch", {"input": "a"})
    answer = client.chat.completions.create(messages=[ASKED], **body)
    said = ChatCompletion.model_validate(answer.to_dict()).choices[0].message
    assert said.tool_calls[0].custom.input == "a"
    result = {"role": "tool", "tool_call_id": "c1", "content": "done"}
    client.chat.completions.create(messages=[ASKED, said, result], **body)
    check_history(server, "patch", {"input": "a"}, "done")
    assert GRAMMAR["definition"] in server.daemon.ingress.calls[0][2].tools[0].description


def parse(read, body):
    """Parse a body that has a conversation for every dialect."""
    other = "messages" if read == READ_RESPONSES else "input"
    return read(json.dumps(body | {other: None}).encode())[0]


def generation(read: Any, **body: Any) -> Any:
    return parse(read, {"input": "Go.", "messages": [ASKED], "max_tokens": 1} | body).generation


def test_anthropic_builtin_tool_schemas_match_the_sdk() -> None:
    kinds = ("bash_20250124", "text_editor_20250728", "memory_20250818", "web_search_20250305")
    offers = [{"type": kind, "name": kind[:4]} for kind in kinds]
    bash, editor, memory = generation(messages.parse_request, tools=offers).tools
    jsonschema.validate({"restart": True}, bash.parameters)
    assert set(editor.parameters["required"]) == {"command", "path"}
    for command in ("View", "Create", "StrReplace", "Insert", "Delete", "Rename"):
        fields = getattr(anthropic.types.beta, f"BetaMemoryTool20250818{command}Command")
        assert fields.model_fields.keys() <= memory.parameters["properties"].keys()


READ_RESPONSES = responses.ResponsesParser().parse_request
ANSWER = Message("assistant", "Done.")
NO_SUMMARY = Message("user", MISSING_SUMMARY)


def answered(block: dict[str, Any]) -> dict[str, Any]:
    """Return a history whose answer begins with `block`, for every dialect."""
    text = {"type": "text", "text": ANSWER.content}
    return {
        "messages": [ASKED, {"role": "assistant", "content": [block, text]}, ASKED],
        "input": [ASKED, block, {"role": "assistant", "content": [text]}, ASKED],
        "max_tokens": 1,
    }


@pytest.mark.parametrize(
    ("read", "kind", "fields", "expected"),
    [
        (READ_RESPONSES, "compaction", {"encrypted_content": "AA"}, [NO_SUMMARY, ANSWER]),
        (READ_RESPONSES, "context_compaction", {"encrypted_content": "AA"}, [NO_SUMMARY, ANSWER]),
        (READ_RESPONSES, "image_generation_call", {"result": "AA"}, [ANSWER]),
        (messages.parse_request, "server_tool_use", {"input": {"query": "tides"}}, [ANSWER]),
        (messages.parse_request, "web_search_tool_result", {"content": [{"title": "T"}]}, [ANSWER]),
        (messages.parse_request, "web_fetch_tool_result", {"content": {"url": "u"}}, [ANSWER]),
        (messages.parse_request, "fallback", {"to": {"model": "m"}}, [ANSWER]),
        (messages.parse_request, "compaction", {"encrypted_content": "AA"}, [NO_SUMMARY, ANSWER]),
        (messages.parse_request, "compaction", {"content": None}, [ANSWER]),
        (
            messages.parse_request,
            "advisor_tool_result",
            {"content": {"type": "advisor_result", "text": "Test it."}},
            [Message("assistant", "[advisor_tool_result: Test it.]\nDone.")],
        ),
        (
            chat_completions.parse_request,
            "thinking",
            {"thinking": [{"type": "text", "text": "Hm."}]},
            [Message("assistant", "Done.", "Hm.")],
        ),
    ],
)
def test_history_from_another_provider_keeps_what_is_readable(
    read: Any, kind: str, fields: dict[str, Any], expected: list[Message]
) -> None:
    request = parse(read, answered({"type": kind, **fields}))
    assert list(request.prompts[0][1:-1]) == expected


def test_readable_compaction_replaces_the_turns_before_it() -> None:
    body = answered({"type": "compaction", "content": "Summary."}) | {"system": "Be brief."}
    request = parse(messages.parse_request, body)
    expected = (Message("system", "Be brief."), Message("user", "Summary."), ANSWER)
    assert request.prompts[0][:-1] == expected


@pytest.mark.parametrize(
    ("read", "body", "named"),
    [
        (READ_RESPONSES, {"tools": [EVENTS, {"type": "mcp"}]}, "'mcp'"),
        (READ_RESPONSES, {"tools": [{"type": "function", "function": EVENTS}]}, "no `name`"),
        (READ_RESPONSES, {"tools": [CALENDAR, EVENTS | {"name": "cal__events"}]}, "cal__events"),
        (READ_RESPONSES, {"input": [ASKED, {"type": "hologram"}]}, "'hologram'"),
        (messages.parse_request, answered({"type": "new_tool_result"}), "'new_tool_result'"),
        (messages.parse_request, answered({"type": "tool_result", "content": {}}), "a list"),
        (READ_RESPONSES, {"text": {"format": {"type": "json_schema"}}}, "no schema"),
        (messages.parse_request, {"tools": [{"type": "web_search_20250305"}]}, "web_search"),
        (messages.parse_request, {"system": [{"type": "hologram"}]}, r"system\[0\]"),
        (messages.parse_request, {"mcp_servers": [{}]}, "mcp_servers"),
    ],
)
def test_unsupported_tool_or_block_is_refused_by_name(
    read: Any, body: dict[str, Any], named: str
) -> None:
    with pytest.raises(InvalidRequest, match=named):
        generation(read, **body)


SCHEMA = {"type": "object", "required": ["name"]}


@pytest.mark.parametrize(
    "form",
    [{"json_schema": SCHEMA}, {"json_schema": {"name": "a", "schema": SCHEMA}}, {"schema": SCHEMA}],
)
def test_response_format_schema_is_accepted_in_each_nesting(form: dict[str, Any]) -> None:
    form = {"type": "json_schema", **form}
    for found in (
        generation(chat_completions.parse_request, response_format=form),
        generation(READ_RESPONSES, text={"format": form}),
    ):
        assert json.loads(found.constraint.text) == SCHEMA


def test_tool_call_arguments_may_be_a_json_object() -> None:
    called = {"name": "f", "arguments": {"a": 1}}
    for read, body in (
        (READ_RESPONSES, {"input": [{"type": "function_call", **called}]}),
        (
            chat_completions.parse_request,
            {"messages": [{"role": "assistant", "tool_calls": [{"function": called}]}]},
        ),
    ):
        [[message]] = read(json.dumps(body).encode())[0].prompts
        assert json.loads(message.calls[0].arguments) == {"a": 1}


def test_agent_message_item_becomes_a_user_message() -> None:
    parts = [{"text": "Task:"}, {"type": "encrypted_content", "encrypted_content": "Go."}]
    body = {"input": [{"type": "agent_message", "content": parts}]}
    assert READ_RESPONSES(json.dumps(body).encode())[0].prompts == (
        (Message("user", "Task:\nGo."),),
    )


def test_skip_server_tools_logs_no_client_supplied_text(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "pxd.api"):
        skip_server_tools([f"web_search\n{number}" for number in range(9)], are_only_tools=False)
    assert caplog.messages == ["leaving out server tools: web_search"]
