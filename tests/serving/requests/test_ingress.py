"""Answers that must have a form, asked for over HTTP in every way, of a model without any idea.

Its process dies in the middle of each.
"""

import json
import re
from typing import Any

import jsonschema
import msgspec
import pytest

from pxd.chat.reasoning import THINK, ReasoningMarkers
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.models.config import RequestDefaults
from pxd.serving.requests.generation import Generation, Message
from pxd.serving.requests.inputs.reasoning_effort import thinking_options
from tests.serving.requests.http_harness import BOTH, Babbler, demo, serving

PLACE = {
    "type": "object",
    "properties": {"city": {"enum": ["Rome", "Oslo"]}, "days": {"type": "integer", "maximum": 9}},
    "required": ["city"],
    "additionalProperties": False,
}
TOOLS = [
    {"type": "function", "function": {"name": name, "parameters": PLACE, "strict": True}}
    for name in ("weather", "news")
]
FORM = {"type": "json_schema", "json_schema": {"name": "place", "schema": PLACE}}


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    "fields",
    [
        {"response_format": FORM},
        {"structured_outputs": {"json": PLACE}},
        {"guided_json": json.dumps(PLACE)},
        {"json_schema": json.dumps(PLACE)},
        {"guided_choice": ["red", "blue.", "green"]},
        {"regex": "(red|blue.|green)"},
        {"structured_outputs": {"regex": "red|blue.|green"}},
        {"ebnf": 'root ::= "red" | "blue."'},
        {"guided_grammar": 'start: "red" | "green"'},
    ],
)
async def test_structured_output_matches_constraint_across_executor_restart(
    fields: dict[str, Any], stream: bool
) -> None:
    async with serving("", executor=Babbler, dies_at=2) as client:
        answer = await client.answer(stream=stream, temperature=1, **fields)
        assert len(client.script.new_requests) == 2
    assert answer.finish == "stop"
    if "json" in str(fields):
        jsonschema.validate(json.loads(answer.text), PLACE)
    else:
        assert re.fullmatch("red|blue.|green", answer.text)


@pytest.mark.parametrize(
    ("fields", "called"),
    [
        ({"tool_choice": "required"}, {"weather", "news"}),
        ({"tool_choice": {"type": "function", "function": {"name": "news"}}}, {"news"}),
        ({"response_format": FORM}, {"weather", "news", None}),
    ],
)
@pytest.mark.slow
async def test_strict_tool_call_obeys_tool_choice_and_argument_schema(
    fields: dict[str, Any], called: set[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.serving.harness.CONTEXT", 2048)
    async with serving("", executor=Babbler, dies_at=9) as client:
        for seed in range(3):
            response = await client.ask(
                tools=TOOLS, parallel_tool_calls=False, temperature=1, seed=seed, **fields
            )
            assert response.status_code == 200, response.text
            [choice] = response.json()["choices"]
            message = choice["message"]
            [call] = message.get("tool_calls") or [{"function": {"name": None}}]
            assert call["function"]["name"] in called
            said = call["function"].get("arguments") or message["content"]
            jsonschema.validate(json.loads(said), PLACE)
            assert choice["finish_reason"] == ("tool_calls" if "id" in call else "stop")


async def test_parallel_tool_calls_false_stops_after_first_call() -> None:
    call = '<tool_call>{"name": "news"}</tool_call>'
    async with serving(call * 3) as client:
        tools = [{"type": "function", "function": {"name": "news"}}]
        for parallel, calls in ((False, 1), (True, 3)):
            response = await client.ask(tools=tools, parallel_tool_calls=parallel)
            [choice] = response.json()["choices"]
            assert len(choice["message"]["tool_calls"]) == calls
            assert choice["finish_reason"] == "tool_calls"


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"response_format": {**FORM, "json_schema": {"schema": {"items": {"if": {}}}}}}, "items"),
        ({"tools": [{"function": {"name": "f", "strict": True, "parameters": {"if": {}}}}]}, "f"),
        ({"guided_regex": "("}, "unclosed"),
    ],
)
async def test_unsupported_schema_or_invalid_regex_returns_400(
    fields: dict[str, Any], param: str
) -> None:
    async with serving("") as client:
        response = await client.ask(**fields)
    assert response.status_code == 400
    assert param in response.json()["error"]["message"]


async def test_undeclared_think_tags_are_parsed_in_chat_but_not_completions() -> None:
    text = "<think>Hm.</think>Yes."
    async with serving(text) as client:
        message = (await client.ask()).json()["choices"][0]["message"]
        assert (message["reasoning_content"], message["content"]) == ("Hm.", "Yes.")
    async with serving(text) as client:
        assert (await client.complete(prompt="go", max_tokens=50)).json()["choices"][0][
            "text"
        ] == text


async def test_request_stop_overrides_model_default_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    own = msgspec.structs.replace(demo().vocabulary, defaults=RequestDefaults(stop=("3",)))
    monkeypatch.setattr(demo(), "vocabulary", own)
    async with serving("1 2 3 4 5") as client:
        assert (await client.answer(stream=False)).text == "1 2 "
        assert (await client.answer(stream=False, stop="5")).text == "1 2 3 4 "


async def test_suffix_uses_infill_template_or_returns_400_without_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with serving("one<|user|>two") as client:
        model = client.node.view.plan.models[0].name
        body = {"model": model, "prompt": "a", "suffix": "z", "stream": False}
        for path in ("/v1/completions", "/api/generate"):
            refused = await client.post(path, **body)
            assert (refused.status_code, "suffix: " in refused.text) == (400, True)
        own = "<|user|>{suffix}<|user|>{prefix}"
        able = ChatTokenizer(demo()._tokenizer, demo().vocabulary.eos, infill=own)
        monkeypatch.setattr("tests.serving.requests.http_harness.demo", lambda: able)
        assert (await client.complete(**body)).json()["choices"][0]["text"] == "one"
        answer = (await client.post("/api/generate", **body)).json()
        assert (answer["response"], answer["prompt_eval_count"]) == ("one", 4)
        assert (await client.complete(**body, echo=True)).status_code == 400


@pytest.mark.parametrize(
    ("markers", "effort", "expected"),
    [(None, None, False), (THINK, None, True), (THINK, "none", False)],
)
async def test_may_reason_requires_reasoning_markers_and_effort_other_than_none(
    monkeypatch: pytest.MonkeyPatch,
    markers: ReasoningMarkers | None,
    effort: str | None,
    expected: bool,
) -> None:
    own = msgspec.structs.replace(demo().vocabulary, markers=markers)
    monkeypatch.setattr(demo(), "vocabulary", own)
    generation = Generation(template_options=thinking_options(effort))
    async with serving("Yes.") as client:
        chat = (Message("user", "Hi"),)
        async with await client.node.ingress.generate(None, chat, generation) as stream:
            assert stream.may_reason == expected
