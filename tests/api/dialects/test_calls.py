"""Tools and their calls in every dialect, as the makers' own clients see them."""

import json
from collections.abc import Iterator

import anthropic
import httpx
import ollama
import openai
import pytest

from pxd.serving.requests.generation import CallDelta, Delta, Message, Tool, ToolCall
from tests.api.fakes import LiveServer

SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
TOOL = Tool("weather", "Current weather of a city.", SCHEMA)
FUNCTION = {"name": TOOL.name, "description": TOOL.description, "parameters": SCHEMA}
PARIS = '{"city":"Paris"}'
ASKED = "How is the weather in Paris?"

ANSWER = [
    Delta("", 2, reasoning="I must look."),
    Delta("Let me ", 1),
    Delta("see.", 1),
    Delta("", 10, calls=(CallDelta(0, PARIS, "call_a", "weather"),)),
    Delta("", 5, calls=(CallDelta(1, "{}", "call_b", "weather"),)),
    Delta("", 0, "stop"),
]
CHAT = (
    Message("user", ASKED),
    Message("assistant", "Let me see.", "I must look.", (ToolCall("call_a", "weather", PARIS),)),
    Message("tool", "18 degrees", tool_call_id="call_a"),
)


@pytest.fixture
def claude(server: LiveServer) -> Iterator[anthropic.Anthropic]:
    with anthropic.Anthropic(base_url=server.url, api_key="none", max_retries=0) as client:
        yield client


@pytest.fixture
def asked(server: LiveServer) -> Iterator[LiveServer]:
    """Answers with two calls; in the end it must have been given the chat and the tool."""
    server.daemon.ingress.scripts.append(list(ANSWER))
    yield server
    [(_, prompt, generation)] = server.daemon.ingress.calls
    assert prompt == CHAT
    assert generation.tools == (TOOL,)


OPENAI_CHAT = [
    {"role": "user", "content": ASKED},
    {
        "role": "assistant",
        "content": "Let me see.",
        "reasoning_content": "I must look.",
        "tool_calls": [
            {
                "id": "call_a",
                "type": "function",
                "function": {"name": "weather", "arguments": PARIS},
            }
        ],
    },
    {"role": "tool", "tool_call_id": "call_a", "content": "18 degrees"},
]


def test_chat_completion_returns_tool_calls(asked: LiveServer, client: openai.OpenAI) -> None:
    completion = client.chat.completions.create(
        model="demo", messages=OPENAI_CHAT, tools=[{"type": "function", "function": FUNCTION}]
    )
    [choice] = completion.choices
    assert choice.finish_reason == "tool_calls"
    assert choice.message.content == "Let me see."
    calls = [
        (call.id, call.function.name, call.function.arguments) for call in choice.message.tool_calls
    ]
    assert calls == [("call_a", "weather", PARIS), ("call_b", "weather", "{}")]


def test_streamed_chat_completion_returns_tool_calls(
    asked: LiveServer, client: openai.OpenAI
) -> None:
    with client.chat.completions.stream(
        model="demo", messages=OPENAI_CHAT, tools=[{"type": "function", "function": FUNCTION}]
    ) as stream:
        completion = stream.get_final_completion()
    [choice] = completion.choices
    assert choice.finish_reason == "tool_calls"
    calls = [(call.id, call.function.arguments) for call in choice.message.tool_calls]
    assert calls == [("call_a", PARIS), ("call_b", "{}")]


RESPONSES_INPUT = [
    {"role": "user", "content": ASKED},
    {
        "type": "reasoning",
        "summary": [],
        "content": [{"type": "reasoning_text", "text": "I must look."}],
    },
    {"role": "assistant", "content": [{"type": "output_text", "text": "Let me see."}]},
    {"type": "function_call", "call_id": "call_a", "name": "weather", "arguments": PARIS},
    {"type": "function_call_output", "call_id": "call_a", "output": "18 degrees"},
]


@pytest.mark.slow
@pytest.mark.parametrize("stream", [False, True])
def test_responses_api_returns_reasoning_text_and_function_calls(
    asked: LiveServer, client: openai.OpenAI, stream: bool
) -> None:
    tools = [{"type": "function", "strict": False, **FUNCTION}, {"type": "web_search"}]
    if stream:
        with client.responses.stream(model="demo", input=RESPONSES_INPUT, tools=tools) as events:
            kinds = [event.type for event in events]
            response = events.get_final_response()
        assert kinds[:2] == ["response.created", "response.in_progress"]
        assert kinds.count("response.output_item.added") == 4
        assert kinds.count("response.output_item.done") == 4
    else:
        response = client.responses.create(model="demo", input=RESPONSES_INPUT, tools=tools)
    reasoning, text, first, second = response.output
    assert reasoning.content[0].text == "I must look."
    assert text.content[0].text == response.output_text == "Let me see."
    assert (first.call_id, first.name, first.arguments) == ("call_a", "weather", PARIS)
    assert (second.call_id, second.arguments) == ("call_b", "{}")
    assert response.status == "completed"
    assert response.usage.output_tokens == 19


@pytest.mark.parametrize("stream", [False, True])
def test_anthropic_messages_returns_thinking_text_and_tool_use(
    asked: LiveServer, claude: anthropic.Anthropic, stream: bool
) -> None:
    chat = [
        {"role": "user", "content": ASKED},
        {
            "role": "assistant",
            "content": [
                {"type": "thinking", "thinking": "I must look.", "signature": ""},
                {"type": "text", "text": "Let me see."},
                {"type": "tool_use", "id": "call_a", "name": "weather", "input": {"city": "Paris"}},
            ],
        },
        {
            "role": "user",
            "content": [{"type": "tool_result", "tool_use_id": "call_a", "content": "18 degrees"}],
        },
    ]
    tool = {"name": TOOL.name, "description": TOOL.description, "input_schema": SCHEMA}
    options = {"model": "demo", "max_tokens": 50, "messages": chat, "tools": [tool]}
    if stream:
        with claude.messages.stream(**options) as events:
            answer = events.get_final_message()
    else:
        answer = claude.messages.create(**options)
    reasoning, text, first, second = answer.content
    assert (reasoning.thinking, text.text) == ("I must look.", "Let me see.")
    assert (first.id, first.name, first.input) == ("call_a", "weather", {"city": "Paris"})
    assert (second.id, second.input) == ("call_b", {})
    assert answer.stop_reason == "tool_use"
    assert answer.usage.output_tokens == 19


@pytest.mark.parametrize("stream", [False, True])
def test_ollama_chat_returns_thinking_text_and_tool_calls(server: LiveServer, stream: bool) -> None:
    server.daemon.ingress.scripts.append(list(ANSWER))
    chat = [
        {"role": "user", "content": ASKED},
        {
            "role": "assistant",
            "content": "Let me see.",
            "thinking": "I must look.",
            "tool_calls": [{"function": {"name": "weather", "arguments": {"city": "Paris"}}}],
        },
        {"role": "tool", "content": "18 degrees", "tool_name": "weather"},
    ]
    client, tools = ollama.Client(server.url), [{"type": "function", "function": FUNCTION}]
    answer = client.chat("demo", messages=chat, tools=tools, stream=stream)
    parts = list(answer) if stream else [answer]
    assert "".join(part.message.content or "" for part in parts) == "Let me see."
    assert "".join(part.message.thinking or "" for part in parts) == "I must look."
    calls = [call.function.arguments for part in parts for call in part.message.tool_calls or ()]
    assert calls == [{"city": "Paris"}, {}]
    [(_, prompt, _)] = server.daemon.ingress.calls
    [call] = prompt[1].calls
    assert json.loads(call.arguments) == {"city": "Paris"}
    server.daemon.ingress.scripts.append(list(ANSWER))
    body = {"model": "demo", "messages": chat, "tools": tools, "stream": stream}
    lines = map(json.loads, httpx.post(f"{server.url}/api/chat", json=body).text.splitlines())
    sent = [call for line in lines for call in line["message"].get("tool_calls", ())]
    assert [call["function"]["index"] for call in sent] == [0, 1]


@pytest.mark.parametrize(
    ("choice", "must_call", "names"),
    [
        ("auto", False, ["weather", "time"]),
        ("required", True, ["weather", "time"]),
        ("none", False, []),
        ({"type": "function", "function": {"name": "time"}}, True, ["time"]),
    ],
)
def test_tool_choice_sets_allowed_tools_and_must_call(
    server: LiveServer, client: openai.OpenAI, choice: object, must_call: bool, names: list[str]
) -> None:
    tools = [{"type": "function", "function": {"name": name}} for name in ("weather", "time")]
    client.chat.completions.create(
        model="demo", messages=OPENAI_CHAT[:1], tools=tools, tool_choice=choice
    )
    [(_, _, generation)] = server.daemon.ingress.calls
    assert len(generation.tools) == len(tools)
    assert [tool.name for tool in generation.tools if tool.is_allowed] == names
    assert generation.must_call == must_call


def test_tool_choice_naming_an_unknown_tool_gets_400(client: openai.OpenAI) -> None:
    choice = {"type": "function", "function": {"name": "other"}}
    tools = [{"type": "function", "function": FUNCTION}]
    with pytest.raises(openai.BadRequestError, match="no tool is named 'other'"):
        client.chat.completions.create(
            model="demo", messages=OPENAI_CHAT[:1], tools=tools, tool_choice=choice
        )
