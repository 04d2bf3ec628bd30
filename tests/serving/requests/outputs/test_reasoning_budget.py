"""Reasoning budgets. In the tests over HTTP, the executor dies during the reasoning."""

import json
from typing import Any

import msgspec
import pytest

from pxd.chat.reasoning import THINK, WRAP_UP_SENTENCE
from pxd.cluster.model_settings import ModelSettings
from pxd.serving.requests.generation import Constraint, Generation, Tool
from pxd.serving.requests.inputs.reasoning_effort import asks_for_reasoning, thinking_options
from pxd.serving.requests.inputs.sampling_defaults import apply_reasoning_budget
from pxd.serving.requests.outputs.reasoning_budget import ReasoningBudget
from tests.serving.requests.http_harness import Babbler, demo, encode, serving

BEGIN, WORD = encode(THINK.begin), encode(" the")
CHAT = [{"role": "user", "content": "go"}]


def text_of(tokens: list[int]) -> str:
    return demo().vocabulary.detokenizer().add(tokens)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "fields"),
    [
        ("/v1/chat/completions", {"thinking_token_budget": 5, "logprobs": True}),
        ("/v1/chat/completions", {"reasoning": {"max_tokens": 5}}),
        ("/v1/responses", {"input": CHAT, "reasoning": {"max_tokens": 5}}),
        ("/v1/messages", {"max_tokens": 99, "thinking": {"type": "enabled", "budget_tokens": 5}}),
    ],
)
async def test_exhausted_budget_ends_reasoning_and_content_follows(
    path: str, fields: dict[str, Any]
) -> None:
    # The script goes by position, so the content is in its place only after the right cut.
    unsaid = WORD * len(demo().vocabulary.end_of_reasoning)
    async with serving("", dies_at=len(BEGIN) + 2) as client:
        client.script.tokens = [*BEGIN, *WORD * 5, *unsaid, *encode("Yes.")]
        text = (await client.post(path, messages=CHAT, **fields)).text
    assert '"the the the the the"' in text
    assert '"Yes."' in text


@pytest.mark.slow
async def test_guided_choice_applies_after_budget_cuts_continued_reasoning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    vocabulary = msgspec.structs.replace(demo().vocabulary, markers=THINK)
    monkeypatch.setattr(demo(), "vocabulary", vocabulary)
    chat = [*CHAT, {"role": "assistant", "content": "", "reasoning_content": "Well,"}]
    async with serving("", executor=Babbler, dies_at=2) as client:
        fields = {"guided_choice": ["red"], "thinking_token_budget": 6, "max_tokens": 60}
        response = await client.post("/v1/chat/completions", messages=chat, **fields)
    [choice] = json.loads(response.text)["choices"]
    assert choice["message"]["reasoning_content"]
    assert (choice["message"]["content"], choice["finish_reason"]) == ("red", "stop")


@pytest.mark.parametrize("size", [1, 3, 1000])
@pytest.mark.parametrize(
    ("output", "tokens", "expected"),
    [
        ("<think> the the the", 0, "<think>\n</think>"),
        ("<think> the 🙂 the", 3, "<think> the 🙂\n</think>"),
        ("<think> the</think> the the the the the the the the the", 9, None),
        ("Yes. <think> the the", 0, None),
        (
            "<think>" + " the" * 300,
            256,
            "<think>"
            + " the" * (256 - len(encode(WRAP_UP_SENTENCE) + encode("\n</think>")))
            + f"{WRAP_UP_SENTENCE}\n</think>",
        ),
    ],
    ids=["none", "character", "ends-itself", "content", "wrap-up"],
)
def test_reasoning_budget_cutoff_is_independent_of_chunk_size(
    output: str, tokens: int, expected: str | None, size: int
) -> None:
    budget = ReasoningBudget(demo().vocabulary.with_think_tags(), [], tokens)
    ids, result = encode(output), list[int]()
    for start in range(0, len(ids), size):
        kept, closing = budget.add(ids[start : start + size])
        result += [*ids[start : start + kept], *closing]
        if closing:
            break
    assert text_of(result) == (expected or output)


@pytest.mark.parametrize(
    ("asked", "effort", "setting", "supports_reasoning_effort", "expected"),
    [
        (5000, "low", 100, False, 5000),
        (None, "high", 100, False, 100),
        (None, "medium", None, False, None),
        (None, "minimal", 5000, False, 1024),
        (None, "none", None, False, 0),
        (None, "none", None, True, 0),
        (None, "low", None, True, None),
    ],
)
def test_budget_comes_from_request_else_from_effort_and_model_setting(
    asked: int | None,
    effort: str,
    setting: int | None,
    supports_reasoning_effort: bool,
    expected: int | None,
) -> None:
    generation = Generation(reasoning_budget=asked, template_options=thinking_options(effort))
    vocabulary = msgspec.structs.replace(
        demo().vocabulary, supports_reasoning_effort=supports_reasoning_effort
    )
    settings = ModelSettings(reasoning_budget=setting)
    generation = apply_reasoning_budget(generation, settings, vocabulary, is_requested=False)
    assert generation.reasoning_budget == expected


@pytest.mark.parametrize(
    ("fields", "setting", "expected"),
    [
        pytest.param({}, None, 0, id="small-limit"),
        pytest.param({"max_tokens": 4000}, 5000, 2000, id="large-limit"),
        pytest.param({"max_tokens": 4000}, 100, 100, id="smaller-setting"),
        pytest.param({"max_tokens": None}, None, None, id="no-limit"),
        pytest.param({"reasoning_budget": 200}, None, 200, id="own-budget"),
        pytest.param({"template_options": thinking_options("high")}, None, None, id="asked-for"),
        pytest.param({"tools": (Tool("search"),)}, None, None, id="tools"),
        pytest.param({"constraint": Constraint("regex", "a+")}, None, None, id="no-json"),
    ],
)
def test_json_schema_with_max_tokens_caps_default_reasoning_budget(
    fields: dict[str, Any], setting: int | None, expected: int | None
) -> None:
    tagger = Generation(max_tokens=256, constraint=Constraint("json_schema", "{}"))
    generation = msgspec.structs.replace(tagger, **fields)
    settings = ModelSettings(reasoning_budget=setting)
    asks = asks_for_reasoning(generation.template_options)
    generation = apply_reasoning_budget(generation, settings, demo().vocabulary, is_requested=asks)
    assert generation.reasoning_budget == expected
