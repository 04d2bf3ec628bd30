"""Formats are learned from templates, or refused. `scripts/check templates` tries real ones."""

import pytest

from pxd.chat.conversation import Message, Tool
from pxd.models.errors import ModelError
from tests.chat.made_up_templates import TEMPLATES, UNREADABLE, chat_tokenizer, template
from tests.checks.templates import CASES, OPEN, QUESTION, TOOLS, TemplateCheck
from tests.support.markers import extended_except

pytestmark = pytest.mark.slow

LOOP = (QUESTION, CASES["one call"], Message("tool", "pass", tool_call_id=OPEN.id))


def prompt(
    source: str, chat: tuple[Message, ...], tools: tuple[Tool, ...] = (), **options: object
) -> str:
    tokenizer = chat_tokenizer(source)
    return tokenizer.vocabulary.detokenizer().add(tokenizer.encode_chat(chat, options, tools=tools))


INVENTED = [key for key in TEMPLATES if key.startswith("invented")]


@pytest.mark.parametrize(
    "family", extended_except(TEMPLATES, *INVENTED, "gemma4", "qwen3-xml", "kimi-k3", "olmo")
)
def test_learned_format_parses_and_allows_the_templates_own_calls(family: str) -> None:
    assert list(TemplateCheck(TEMPLATES[family]).faults()) == []


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(UNREADABLE, id="escaped-values"),
        pytest.param(template("<run>$NAME</run>"), id="no-arguments"),
        pytest.param(template("{{ c.missing.name }}"), id="raises"),
        pytest.param(template("<|eos|>$OBJECT"), id="after-eos"),
        pytest.param(template("<run>" * 100 + "$OBJECT"), id="long-marker"),
    ],
)
def test_tools_are_refused_if_calls_cannot_be_read(source: str) -> None:
    with pytest.raises(ModelError, match="does not support tools, because its"):
        prompt(source, (QUESTION,), TOOLS)
    assert QUESTION.content in prompt(source, (QUESTION,))


@pytest.mark.parametrize(
    ("source", "call"),
    [
        pytest.param(TEMPLATES["granite"], '<|tool_call|>[{"name": "open_file"', id="described"),
        pytest.param(
            TEMPLATES["kimi"], "<|tool_call_begin|>functions.open_file:0", id="name-in-id"
        ),
        pytest.param(
            TEMPLATES["minimax"].replace("tools | tojson if tools", "''"),
            '<invoke name="function-name">',
            id="prints-no-tools",
        ),
        pytest.param(
            template("{% set _ = [].append(a | map('upper') | tojson) %}<run>$OBJECT"),
            '<run>{"name": "open_file"',
            id="changes-lists",
        ),
    ],
)
def test_prompt_uses_the_templates_call_syntax_not_the_generic_one(source: str, call: str) -> None:
    text = prompt(source, LOOP, TOOLS)
    assert call in text
    assert "<tool_call>" not in text


def test_a_schema_is_simplified_for_a_template_that_cannot_print_it() -> None:
    source = (
        "{% for t in tools or [] %}{% for p in t.function.parameters.properties.values() %}"
        "{{ 'default: ' + p.get('default', '') }}{% endfor %}{% endfor %}"
    ) + TEMPLATES["minimax"]
    tool = Tool("pick", parameters={"properties": {"n": {"type": "integer", "default": 1}}})
    assert prompt(source, (QUESTION,), (tool,)).startswith("default: 1")


@pytest.mark.parametrize(
    ("levels", "asked", "expected"),
    [
        (["low", "medium", "xhigh"], "high", "xhigh"),
        (["low", "medium", "xhigh"], "max", "xhigh"),
        (["low", "medium", "xhigh"], "medium", "medium"),
        (["low", "high"], "minimal", "low"),
        ([], "max", "high"),
    ],
)
def test_reasoning_effort_maps_to_the_nearest_supported_level(
    levels: list[str], asked: str, expected: str
) -> None:
    source = (
        f"{{% if {levels} and reasoning_effort | default('low') not in {levels} %}}"
        "{{ raise_exception('no') }}{% endif %}{{ reasoning_effort }};"
    ) + TEMPLATES["glm"]
    assert prompt(source, (QUESTION,), reasoning_effort=asked).startswith(f"{expected};")


def test_reasoning_stays_in_the_history_unless_a_request_drops_it() -> None:
    source = template("$OBJECT", reasoning="{% if preserve_thinking %}$REASONING{% endif %}")
    chat = (QUESTION, CASES["reasoning"], QUESTION)
    assert "Hm." in prompt(source, chat)
    assert "Hm." not in prompt(source, chat, preserve_thinking=False)


def test_template_may_strip_no_think_from_message_text() -> None:
    source = template("$OBJECT", text="{{ m.content.replace('/no_think', '') }}")
    assert "system:Be  brief.<" in prompt(
        source, (Message("system", "Be /no_think brief."), QUESTION)
    )


def test_the_header_of_a_turn_is_not_taken_for_a_reasoning_marker() -> None:
    source = template("<run>$OBJECT", reasoning="{{ m.reasoning_content if m.tool_calls }}")
    vocabulary = chat_tokenizer(source).vocabulary
    assert vocabulary.markers is None
    assert vocabulary.tool_format.trigger == "<run>"
