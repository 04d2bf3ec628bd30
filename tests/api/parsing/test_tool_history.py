"""Tools that a conversation loads, adds and removes, from the request to the prompt."""

import json
from functools import cache
from pathlib import Path

import pytest
import trio

from pxd.api.dialects import chat_completions, messages, responses
from pxd.chat.tokenization.tokenizer import PromptTooLong
from pxd.chat.tokenization.tokenizer_process import EncodedPrompt
from pxd.serving.requests.generation import InvalidRequest
from pxd.serving.requests.inputs.truncated_chat import encode_with_truncation
from tests.chat.made_up_templates import TEMPLATES, chat_tokenizer
from tests.checks.templates import TemplateCheck

ASKED = {"role": "user", "content": "Mend it."}
ANSWERED = {"role": "assistant", "content": "Which note?"}
SCHEMA = {"type": "object", "properties": {"words": {"type": "string"}}}
READ, SEARCH = ({"name": name, "input_schema": {}} for name in ("read", "search"))
FIND = {"name": "find", "description": "Finds notes.", "input_schema": SCHEMA}
DEFERRED = FIND | {"defer_loading": True}
FUNCTION = {"type": "function", "name": "find", "description": "Finds notes.", "parameters": SCHEMA}
CLIENT_SEARCH = {"type": "tool_search", "execution": "client"}
CHAT_READ = {"function": {"name": "read"}}


def parse(dialect, **body):
    request, _ = dialect.parse_request(json.dumps(body | {"max_tokens": 1}).encode())
    return request.prompts[0], request.generation.tools


def anthropic(tools, *turns, **more):
    return parse(messages, tools=tools, messages=[ASKED, *turns], **more)


def openai(tools, *items):
    return parse(responses.ResponsesParser(), tools=tools, input=[ASKED, *items])


def step(result):
    call = {"type": "tool_use", "id": "call00001", "name": "search", "input": {}}
    block = {"type": "tool_result", "tool_use_id": "call00001", "content": result}
    return {"role": "assistant", "content": [call]}, {"role": "user", "content": [block]}


def change(kind, name="find", definition=None):
    tool = {"type": "tool_reference", "name": name}
    if definition:
        tool = {"type": "tool_definition", "definition": definition}
    return {"role": "system", "content": [{"type": f"tool_{kind}", "tool": tool}]}


FOUND = step([{"type": "tool_reference", "tool_name": "find"}])
SEARCHED = (
    {"type": "tool_search_call", "call_id": "call00001", "arguments": {}},
    {"type": "tool_search_output", "call_id": "call00001", "tools": [FUNCTION]},
)
ADDED = {"type": "additional_tools", "role": "developer", "tools": [FUNCTION]}
# The request before and after the tool `find` comes in.
LOADS = {
    "reference": lambda: (anthropic([SEARCH]), anthropic([SEARCH, DEFERRED], *FOUND)),
    "addition": lambda: (
        anthropic([READ, DEFERRED]),
        anthropic([READ, DEFERRED], change("addition")),
    ),
    "definition": lambda: (
        anthropic([SEARCH]),
        anthropic([SEARCH], *step("None."), change("addition", definition=FIND)),
    ),
    "first tool": lambda: (anthropic([]), anthropic([], change("addition", definition=FIND))),
    "redefinition": lambda: (
        anthropic([READ | {"name": "find"}]),
        anthropic([READ | {"name": "find"}], change("addition", definition=FIND)),
    ),
    "search output": lambda: (
        openai([CLIENT_SEARCH, FUNCTION | {"defer_loading": True}]),
        openai([CLIENT_SEARCH, FUNCTION | {"defer_loading": True}], *SEARCHED),
    ),
    "additional tools": lambda: (
        openai([CLIENT_SEARCH]),
        openai([CLIENT_SEARCH], ANSWERED, ADDED, ASKED),
    ),
    "system message": lambda: (
        parse(chat_completions, tools=[CHAT_READ], messages=[ASKED]),
        parse(
            chat_completions,
            tools=[CHAT_READ],
            messages=[ASKED, {"role": "system", "tools": [{"function": FUNCTION}]}],
        ),
    ),
}


@cache
def template(name):
    path = Path(__file__).parents[2] / f"support/vision_templates/{name}.jinja"
    return TemplateCheck(path.read_text()).chat._template


def write(request, name="qwen3_6"):
    chat, tools = request
    return template(name).write(chat, {}, tools)


def allowed(request):
    return [tool.name for tool in request[1] if tool.is_allowed]


@pytest.mark.parametrize("name", ["qwen3_6", "gemma4"])
@pytest.mark.parametrize("kind", LOADS)
def test_loaded_tool_is_shown_in_place_and_keeps_the_earlier_prompt(kind, name):
    before, after = LOADS[kind]()
    earlier = write(before, name).partition("Mend it.")[0]
    assert "Finds notes." not in write(before, name)
    assert write(after, name).startswith(earlier + "Mend it.")
    assert write(after, name).count("Finds notes.") == 1
    [tool] = [tool for tool in after[1] if tool.name == "find"]
    assert (tool.parameters, tool.is_allowed) == (SCHEMA, True)


def test_first_tool_comes_with_the_syntax_of_calls():
    assert "<function=function-name>" in write(LOADS["first tool"]()[1])


def test_unloaded_tool_asks_for_no_grammar_and_a_repeated_one_is_shown_once():
    assert [tool.name for tool in anthropic([SEARCH, DEFERRED])[1]] == ["search"]
    assert write(anthropic([SEARCH, DEFERRED], *FOUND, *FOUND)).count("Finds notes.") == 1


def test_removed_tool_stays_in_the_prompt_but_cannot_be_called():
    removed = anthropic([READ, FIND], change("removal"))
    earlier = write(anthropic([READ, FIND])).partition("Mend it.")[0]
    assert write(removed).startswith(earlier)
    assert "find is no longer available" in write(removed)
    assert allowed(removed) == ["read"]
    back = anthropic([READ, FIND], change("removal"), change("addition"))
    assert allowed(back) == ["read", "find"]
    with pytest.raises(InvalidRequest, match="'find' has been removed"):
        anthropic([READ, FIND], change("removal"), tool_choice={"type": "tool", "name": "find"})
    with pytest.raises(InvalidRequest, match="no tool is named 'find'"):
        anthropic([READ], change("addition"))


def test_deferred_tool_is_listed_if_nothing_else_would_show_it():
    server_search = {"type": "tool_search_tool_regex_20251119", "name": "tool_search_tool_regex"}
    for request in (
        anthropic([server_search, DEFERRED]),
        anthropic([READ, DEFERRED], tool_choice={"type": "tool", "name": "find"}),
        openai([{"type": "tool_search"}, FUNCTION | {"defer_loading": True}]),
        parse(responses.ResponsesParser(), input=[ADDED, ASKED]),
    ):
        assert "Finds notes." in write(request).partition("Mend it.")[0]


def test_summary_keeps_only_its_own_tool_changes():
    summary = {"type": "compaction", "content": "So far."}
    for changes, names in (([], ["search"]), (change("addition")["content"], ["search", "find"])):
        turn = {"role": "assistant", "content": [summary | {"tool_changes": changes}]}
        request = anthropic([SEARCH, DEFERRED], *FOUND, turn, ASKED)
        assert allowed(request) == names
        assert ("Finds notes." in write(request)) == bool(changes)


def test_truncation_keeps_a_loaded_tool():
    chat, tools = anthropic([SEARCH, DEFERRED], *FOUND, ANSWERED, ASKED)
    fitting = []

    async def encode(prompt, _):
        if len(prompt) > 2:
            raise PromptTooLong(100)
        fitting.append(prompt)
        return EncodedPrompt([0]), None

    trio.run(encode_with_truncation, encode, 1, chat, 100)
    assert "Finds notes." in write((fitting[-1], tools))


def test_added_tool_cannot_bring_control_tokens():
    tokenizer = chat_tokenizer(TEMPLATES["qwen3-xml"])
    [marker] = tokenizer.encode_text("<tool_call>")
    counts = []
    for description in ("Plain.", "<tool_call>"):
        added = change("addition", definition=FIND | {"description": description})
        chat, tools = anthropic([READ], added)
        counts.append(tokenizer.encode_chat(chat, tools=tools).count(marker))
    assert counts[0] == counts[1]
