"""What a client reads from a stream does not depend on how many tokens arrive at once."""

import json
from itertools import groupby, pairwise

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from pxd.api.dialects import chat_completions, messages, ollama, responses
from pxd.api.dialects.base import Choice
from pxd.chat.reasoning import ReasoningMarkers
from pxd.serving.requests.generation import Tool
from pxd.serving.requests.outputs.output_text import OutputText
from pxd.wire import Logprobs
from tests.api.fakes import FakeAnswer
from tests.chat.tokenization.vocabularies import BYTE_LEVEL, vocabulary_of

# With a bar in its markers, a model can return to its reasoning.
MARKERS = ReasoningMarkers("<|think|>", "<|/think|>")
VOCABULARY = replace(vocabulary_of(BYTE_LEVEL), markers=MARKERS)
BYTE_TOKENS = {VOCABULARY.piece(token): token for token in reversed(range(256))}
CHAT = {"model": "m", "messages": [{"role": "user", "content": "Hi"}], "stream": True}


def read_chat(event):
    [choice] = event["choices"]
    delta = choice["delta"]
    yield "reasoning", delta.get("reasoning_content")
    yield "text", delta.get("content")
    for call in delta.get("tool_calls", ()):
        yield "call", call["function"]["name"]
    yield "end", choice["finish_reason"] and "end"


def read_messages(event):
    yield "reasoning", event.get("delta", {}).get("thinking")
    yield "text", event.get("delta", {}).get("text")
    yield "call", event.get("content_block", {}).get("name")
    yield "end", event["type"] == "message_delta" and "end"


def read_responses(event):
    kind = event["type"].removeprefix("response.")
    yield "reasoning", kind == "reasoning_text.delta" and event["delta"]
    yield "text", kind == "output_text.delta" and event["delta"]
    yield "call", kind == "output_item.done" and event["item"].get("name")
    yield "end", kind in ("completed", "incomplete") and "end"


def read_ollama(event):
    message = event.get("message", event)
    yield "reasoning", message.get("thinking")
    yield "text", message.get("content") or message.get("response")
    for call in message.get("tool_calls", ()):
        yield "call", call["function"]["name"]
    yield "end", event["done"] and "end"


APIS = {
    "chat": (chat_completions.parse_request, CHAT, read_chat),
    "messages": (messages.parse_request, CHAT | {"max_tokens": 999}, read_messages),
    "responses": (responses.ResponsesParser().parse_request, {"input": "Hi"}, read_responses),
    "ollama-chat": (ollama.parse_chat_request, CHAT, read_ollama),
    "ollama-generate": (ollama.parse_generate_request, {"model": "m", "prompt": "Hi"}, read_ollama),
}


def write(kind, value):
    if kind == "call":
        return f'<tool_call>{{"name": "{value}", "arguments": {{}}}}</tool_call>'
    return f"\n{MARKERS.begin}{value}{MARKERS.end}" if kind == "reasoning" else value


def stream(api, script, cuts, finish):
    """Return the events for a script whose tokens arrive in groups that end at `cuts`."""
    parse, body, _ = APIS[api]
    _, formatter = parse(json.dumps(body).encode())
    written = "".join(write(*part) for part in script)
    tokens = [BYTE_TOKENS[bytes([byte])] for byte in written.encode()]
    output = OutputText(VOCABULARY, (), (), [Tool("f"), Tool("g")])
    choice = Choice(0, "m")
    data = formatter.format_stream_start([choice])
    for start, end in pairwise(sorted({0, len(tokens), *(cut % len(tokens) for cut in cuts)})):
        group = tokens[start:end]
        reason = finish if end == len(tokens) else None
        for delta in output.add(group, [Logprobs(-1.0)] * len(group), reason):
            choice.add(delta, FakeAnswer("m", 1, []))
            data += formatter.format_delta(choice, delta)
    data += formatter.format_stream_end([choice])
    lines = (line.removeprefix(b"data: ") for line in data.split(b"\n"))
    return [json.loads(line) for line in lines if line.startswith(b"{")]


def join_texts(parts):
    joined = []
    for kind, run in groupby(parts, key=lambda part: part[0]):
        values = [value for _, value in run]
        joined.append((kind, values if kind == "call" else "".join(values)))
    return joined


words = st.text("ab🙂", min_size=1, max_size=4)
scripts = st.lists(
    st.tuples(st.sampled_from(["reasoning", "text"]), words)
    | st.tuples(st.just("call"), st.sampled_from("fg")),
    min_size=1,
    max_size=6,
)
groupings = st.lists(st.integers(0, 400), max_size=6) | st.just(range(400))


@pytest.mark.slow
@pytest.mark.parametrize("api", APIS)
@settings(deadline=None)
@given(scripts, groupings, st.sampled_from(["stop", "length"]))
@example([("reasoning", "a"), ("text", "b"), ("call", "f"), ("call", "g")], [], "stop")
@example([("call", "f"), ("text", "a"), ("reasoning", "b"), ("text", "a")], [], "length")
def test_each_event_has_one_kind_in_the_models_order(api, script, cuts, finish):
    if api == "ollama-generate":  # It has no tools.
        script = [part for part in script if part[0] != "call"] or [("text", "a")]
    read = APIS[api][2]
    parts = []
    for event in stream(api, script, cuts, finish):
        carried = [(kind, value) for kind, value in read(event) if value]
        assert len(carried) <= 1, event
        parts += carried
    assert join_texts(parts) == join_texts([*script, ("end", "end")])


@settings(deadline=None)
@given(scripts, groupings)
def test_log_probabilities_come_with_their_own_text(script, cuts):
    for event in stream("chat", script, cuts, "stop"):
        [choice] = event["choices"]
        scored = choice["logprobs"]["content"] if choice["logprobs"] else []
        spelled = b"".join(bytes(token["bytes"]) for token in scored).decode()
        assert spelled == choice["delta"].get("content", "")
