"""One conversation gives one prompt in all dialects, and another conversation another prompt."""

import json
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.api.dialects import chat_completions, messages, ollama, responses
from tests.chat.sample_templates import OFFER, template

pytestmark = pytest.mark.slow

SAID = "<{{ m.role }}>{{ m.reasoning_content }}|{{ m.content }}"
CALLS = "{% for c in m.tool_calls %}({{ c.function | tojson }}){% endfor %}"
TEMPLATES = (template(SAID + CALLS, OFFER), template(SAID))
"""Like most, they print no ids. The second knows no tools, and gets pxd's own notation."""

NAMES = ("count", "weigh")
SCHEMA = {"type": "object", "properties": {"of": {"type": "string"}}}

Parts = tuple[str, ...]
"""A list of parts means the same as their lines."""


class Use(NamedTuple):
    name: str
    of: str
    result: Parts
    """Empty if it never came."""


class Turn(NamedTuple):
    user: Parts
    reasoning: str
    text: Parts
    uses: tuple[Use, ...]


class Conversation(NamedTuple):
    system: Parts
    turns: tuple[Turn, ...]


Order = list[list[tuple[str, Use]]]
"""For each turn, the ids and calls of the results in the order in which they are sent."""

WORDS = st.sampled_from(["1", "2", "12", 'é"'])
PARTS = st.lists(WORDS, max_size=3).map(tuple)
USES = st.lists(st.builds(Use, st.sampled_from(NAMES), WORDS, PARTS), max_size=3).map(tuple)
TURNS = st.builds(Turn, PARTS.filter(bool), st.just("") | WORDS, PARTS, USES).filter(
    lambda turn: turn.text or turn.uses
)
CONVERSATIONS = st.builds(Conversation, PARTS, st.lists(TURNS, min_size=1, max_size=3).map(tuple))
LAST = {"role": "user", "content": "And now?"}


def calls(turn: Turn) -> list[tuple[str, Use]]:
    # Some clients begin to count anew in each turn.
    return [(f"id{number}", use) for number, use in enumerate(turn.uses)]


def texts(parts: Parts, kind: str = "text") -> list[dict[str, Any]]:
    return [{"type": kind, "text": part} for part in parts]


def as_chat(talk: Conversation, order: Order) -> dict[str, Any]:
    chat: list[Any] = [{"role": "system", "content": texts(talk.system)}] if talk.system else []
    for turn, results in zip(talk.turns, order, strict=True):
        called = [
            {"id": id, "function": {"name": use.name, "arguments": json.dumps({"of": use.of})}}
            for id, use in calls(turn)
        ]
        said = {"content": texts(turn.text), "reasoning_content": turn.reasoning}
        chat += [
            {"role": "user", "content": texts(turn.user)},
            {"role": "assistant", **said, "tool_calls": called},
            *(
                {"role": "tool", "tool_call_id": id, "content": texts(u.result)}
                for id, u in results
            ),
        ]
    tools = [{"type": "function", "function": {"name": n, "parameters": SCHEMA}} for n in NAMES]
    return {"messages": [*chat, LAST], "tools": tools}


def as_responses(talk: Conversation, order: Order) -> dict[str, Any]:
    items: list[Any] = [{"role": "system", "content": texts(talk.system)}] if talk.system else []
    for turn, results in zip(talk.turns, order, strict=True):
        items.append({"role": "user", "content": texts(turn.user, "input_text")})
        if turn.reasoning:
            items.append({"type": "reasoning", "summary": texts((turn.reasoning,), "summary_text")})
        if turn.text:
            items.append({"role": "assistant", "content": texts(turn.text, "output_text")})
        for id, use in calls(turn):
            called = {"name": use.name, "arguments": json.dumps({"of": use.of}, indent=1)}
            items.append({"type": "function_call", "call_id": id, **called})
        for id, use in results:
            output = texts(use.result, "input_text")
            items.append({"type": "function_call_output", "call_id": id, "output": output})
    tools = [{"type": "function", "name": name, "parameters": SCHEMA} for name in NAMES]
    return {"input": [*items, LAST], "tools": tools}


def as_messages(talk: Conversation, order: Order) -> dict[str, Any]:
    chat: list[Any] = []
    answered: list[Any] = []
    for turn, results in zip(talk.turns, order, strict=True):
        thinking = [{"type": "thinking", "thinking": turn.reasoning}] if turn.reasoning else []
        called = [
            {"type": "tool_use", "id": id, "name": use.name, "input": {"of": use.of}}
            for id, use in calls(turn)
        ]
        chat += [
            {"role": "user", "content": [*answered, *texts(turn.user)]},
            {"role": "assistant", "content": [*thinking, *texts(turn.text), *called]},
        ]
        answered = [
            {"type": "tool_result", "tool_use_id": id, "content": texts(use.result)}
            for id, use in results
        ]
    chat.append({"role": "user", "content": [*answered, *texts((LAST["content"],))]})
    tools = [{"name": name, "input_schema": SCHEMA} for name in NAMES]
    return {"system": texts(talk.system), "messages": chat, "tools": tools, "max_tokens": 1}


def as_ollama(talk: Conversation, order: Order) -> dict[str, Any]:
    """With ids only where the names of the tools leave it open which call a result answers."""
    chat: list[Any] = [{"role": "system", "content": "\n".join(talk.system)}] if talk.system else []
    for turn, results in zip(talk.turns, order, strict=True):
        ids = len({use.name for use in turn.uses}) < len(turn.uses)
        called = [
            {"id": id * ids, "function": {"name": use.name, "arguments": {"of": use.of}}}
            for id, use in calls(turn)
        ]
        said = {"content": "\n".join(turn.text), "thinking": turn.reasoning}
        chat += [
            {"role": "user", "content": "\n".join(turn.user)},
            {"role": "assistant", **said, "tool_calls": called},
        ]
        for id, use in results:
            named = {"tool_call_id": id} if ids else {"tool_name": use.name}
            chat.append({"role": "tool", "content": "\n".join(use.result), **named})
    return {"model": "m", "messages": [*chat, LAST], "tools": as_chat(talk, order)["tools"]}


DIALECTS = (
    (as_chat, chat_completions.parse_request),
    (as_responses, responses.ResponsesParser().parse_request),
    (as_messages, messages.parse_request),
    (as_ollama, ollama.parse_chat_request),
)


def prompts(talk: Conversation, data: st.DataObject) -> list[str]:
    """One for each template, after checking that all dialects agree on it."""
    found = []
    for write, read in DIALECTS:
        answered = ([each for each in calls(turn) if each[1].result] for turn in talk.turns)
        order = [data.draw(st.permutations(results)) for results in answered]
        call, _ = read(json.dumps(write(talk, order)).encode())
        found.append([each.write(call.prompts[0], {}, call.generation.tools) for each in TEMPLATES])
    assert found == [found[0]] * len(DIALECTS)
    return found[0]


def neighbours(talk: Conversation) -> list[Conversation]:
    """Conversations that are easily taken for this one."""
    *before, turn = talk.turns
    results = [use.result for use in turn.uses]
    moved = zip(turn.uses, results[1:] + results[:1], strict=True)
    turns = [
        turn._replace(uses=tuple(use._replace(result=result) for use, result in moved)),
        turn._replace(uses=tuple(use._replace(result=glued(use.result)) for use in turn.uses)),
        turn._replace(user=glued(turn.user)),
        turn._replace(text=glued(turn.text)),
        turn._replace(reasoning=turn.reasoning + "1"),
        turn._replace(reasoning="", text=(*filter(None, [turn.reasoning]), *turn.text)),
    ]
    changed = [talk._replace(turns=(*before, each)) for each in turns]
    return [*changed, talk._replace(system=glued(talk.system))]


def glued(parts: Parts) -> Parts:
    return ("".join(parts),) if parts else ()


@given(CONVERSATIONS, CONVERSATIONS, st.data())
def test_prompts_are_equal_exactly_if_conversations_are(
    talk: Conversation, other: Conversation, data: st.DataObject
) -> None:
    own = prompts(talk, data)
    for different in dict.fromkeys([other, *neighbours(talk)]):
        if different != talk:
            assert not set(own) & set(prompts(different, data))
