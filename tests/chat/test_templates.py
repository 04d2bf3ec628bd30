"""What templates of strangers make of a chat, and what they would leave out of it."""

import json
from pathlib import Path

import pytest

from pxd.chat.normalization import normalize_chat
from pxd.models.errors import ModelError
from pxd.serving.requests.generation import Message, Tool, ToolCall
from tests.chat.appended_messages import explain_change, find_changes
from tests.chat.sample_templates import OFFER, template
from tests.checks.templates import TemplateCheck

PARTS = "{% for p in m.content %}{{ p.text if p.type == 'text' }}{% endfor %}"
SYSTEM, USER = Message("system", "Be brief."), Message("user", " What is\n17 + 25? ")
CHAT = (SYSTEM, USER, Message("assistant", "<think>Hm.</think>42"), Message("user", "Why?"))


@pytest.mark.parametrize(
    "source",
    [
        PARTS,
        "{% if m.content is string %}{{ m.content }}{% else %}parts{% endif %}",
        "{% if m.role == 'user' %}" + PARTS + "{% else %}{{ m.content }}{% endif %}",
        "{% if m.role == 'assistant' %}" + PARTS + "{% else %}{{ m.content }}{% endif %}",
    ],
)
def test_content_is_passed_as_string_or_parts_as_the_template_needs(source: str) -> None:
    said = [message.content for message in CHAT]
    assert template(source).write(CHAT, {}) == ";".join([*said, ""])


@pytest.mark.parametrize(
    "source",
    [
        "{{ m.content | trim }}",
        "{{ m.content | tojson }}",
        "{{ m.content.split() | join(' ') }}",
        "{{ m.content.split('</think>')[-1] }}",
    ],
)
def test_template_may_trim_escape_or_strip_reasoning_from_content(source: str) -> None:
    assert "42" in template(source).write(CHAT, {})


@pytest.mark.parametrize(
    ("source", "place"),
    [
        ("{% if m.role != 'user' %}{{ m.content }}{% endif %}", 1),
        ("{% if loop.last %}{{ m.content }}{% endif %}", 0),
        ("{{ m.content[:12] }}", 1),
        ("", 0),
    ],
)
def test_template_dropping_text_is_refused_with_the_message_number(source: str, place: int) -> None:
    with pytest.raises(ModelError, match=f"template drops .* in message {place + 1};"):
        template(source).write(CHAT, {})


def test_dropped_text_is_detected_even_if_it_occurs_elsewhere() -> None:
    chat = (Message("assistant", "a"), USER)
    with pytest.raises(ModelError, match="the assistant text in message 1;"):
        template("{{ m.content if m.role == 'user' }}").write(chat, {})


ANY = "{{ m.role }}:{{ m.content }}"
TURNS = (
    "{% if loop.previtem and loop.previtem.role == m.role %}{{ refuse('turns') }}{% endif %}" + ANY
)
LEADS = "{% if m.role == 'system' and not loop.first %}{{ refuse('late') }}{% endif %}" + ANY
MANY = (SYSTEM, Message("user", "a"), Message("user", "b"), Message("assistant", ""), SYSTEM)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (ANY, "system:Be brief.;user:a;user:b;assistant:;system:Be brief.;"),
        (TURNS, "system:Be brief.;user:a\n\nb\n\nBe brief.;"),
        (LEADS, "system:Be brief.;user:a;user:b;assistant:;user:Be brief.;"),
        (
            "{% if m.role == 'system' %}{{ refuse('no system') }}{% endif %}" + TURNS,
            "user:Be brief.\n\na\n\nb\n\nBe brief.;",
        ),
    ],
)
def test_messages_are_merged_or_change_role_only_if_template_requires(
    source: str, expected: str
) -> None:
    assert template(source).write(MANY, {}) == expected


TOOL = Tool("weather", "Current weather.", {"type": "object", "properties": {"city": {}}})
PARIS, ROME = (
    ToolCall(f"call_{city}", "weather", json.dumps({"city": city})) for city in ("Paris", "Rome")
)
CALLED = (
    Message("user", "Where is it warmer?"),
    Message("assistant", "", "Hm.", (PARIS, ROME)),
    Message("tool", "18", tool_call_id=PARIS.id),
    Message("tool", "25", tool_call_id=ROME.id),
)
CALLS = (
    "{% for c in m.tool_calls %}{{ c.id }} {{ c.function.name }}{{ c.function.arguments | tojson }}"
    "{% endfor %}{{ m.content }}"
)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (CALLS, 'call_Rome weather{"city": "Rome"};18;25;'),
        (CALLS.replace("| tojson", "+ ''"), 'call_Rome weather{"city": "Rome"};18;25;'),
        (CALLS.replace("c.id", "c.id if c.id | length == 9 else refuse('id')"), ";18;25;"),
        (
            "{{ refuse('one') if m.tool_calls and m.tool_calls | length > 1 }}" + CALLS,
            'weather{"city": "Rome"};25;',
        ),
    ],
)
def test_tool_calls_are_adapted_to_the_form_the_template_accepts(
    source: str, expected: str
) -> None:
    text = template(source, OFFER).write(CALLED, {}, (TOOL,))
    assert text.startswith('{"name": "weather", "description": "Current weather."')
    assert text.endswith(expected)
    assert text.count('weather{"city": ') == 2


@pytest.mark.parametrize("source", [ANY, TURNS])
def test_a_template_without_tools_gets_them_as_text(source: str) -> None:
    text = template(source).write(CALLED, {}, (TOOL,))
    assert text.startswith("system:You may call functions")
    assert '"description":"Current weather."' in text
    call = '<tool_call>\n{"name": "weather", "arguments": {"city": "Rome"}}\n</tool_call>;'
    assert call in text
    assert "user:<tool_response>\n18\n</tool_response>" in text


def test_out_of_order_tool_result_is_labelled_with_its_call() -> None:
    asked, called, paris, rome = CALLED
    late = (asked, called, rome, Message("assistant", "Wait."), paris)
    assert template(CALLS).write(late, {}).split(";")[2:5] == [
        'Result of call 2, weather({"city": "Rome"}):\n25',
        "Wait.",
        'Result of call 1, weather({"city": "Paris"}):\n18',
    ]
    apart = [Message("assistant", "", calls=(call,)) for call in called.calls]
    assert template(CALLS).write((asked, *apart, rome, paris), {}).endswith(";18;25;")


def test_message_name_prefixes_content_except_for_a_sole_assistant() -> None:
    chat = [Message("user", "a", name="Ann"), Message("assistant", "b", name="Bot")]
    assert template(ANY).write(chat, {}) == "user:Ann: a;assistant:b;"
    chat.append(Message("assistant", "c", name="Critic"))
    assert template(ANY).write(chat, {}).endswith("assistant:Bot: b;assistant:Critic: c;")


@pytest.mark.parametrize(
    ("note", "is_attached"),
    [
        pytest.param(Message("system", "Use tabs."), True, id="system"),
        pytest.param(
            Message("user", "<system-reminder>Tabs.</system-reminder>"), True, id="reminder"
        ),
        pytest.param(Message("user", "Use tabs."), False, id="user"),
    ],
)
def test_normalize_chat_appends_system_notes_to_the_preceding_tool_result(
    note: Message, is_attached: bool
) -> None:
    chat = [Message("tool", "42"), note]
    attached = [Message("tool", f"42\n\n{note.content}")]
    assert normalize_chat(chat) == (attached if is_attached else chat)


def test_note_between_call_and_result_moves_behind_the_result() -> None:
    asked, called, paris, rome = CALLED
    note = Message("developer", "Approved.")
    early = normalize_chat([asked, called, note, paris, rome])
    assert early == normalize_chat([asked, called, paris, note, rome])
    assert normalize_chat([asked, called, note, asked])[2:] == [note, asked]
    assert normalize_chat([asked, called, note])[2:] == [note]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qwen3_6", "gemma4", "mistral3"])
def test_appended_message_keeps_the_earlier_prompt_of_real_templates(name: str) -> None:
    path = Path(__file__).parents[1] / f"support/vision_templates/{name}.jinja"
    changes = find_changes(TemplateCheck(path.read_text()).write)
    assert [change for change in changes if not explain_change(name, *change)] == []


TAGGED_CALLS = (
    "{% for c in m.tool_calls %}<tool_call>{{ c.function | tojson }}</tool_call>{% endfor %}"
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "before"),
    [
        pytest.param(
            "{{ m.content if m.role != 'system' }}" + TAGGED_CALLS,
            "{% for m in messages if m.role == 'system' %}{{ m.content }}{% endfor %}",
            id="system-at-top",
        ),
        pytest.param(
            "{{ refuse('order') if m.role == 'user' and loop.previtem and "
            "loop.previtem.role == 'tool' }}" + ANY + TAGGED_CALLS,
            "",
            id="no-user-after-result",
        ),
        pytest.param("{{ m.content if not m.tool_calls }}" + TAGGED_CALLS, "", id="no-call-text"),
        pytest.param(
            "{{ refuse('one') if m.tool_calls | length > 1 }}" + ANY + TAGGED_CALLS,
            "",
            id="no-parallel-calls",
        ),
    ],
)
def test_appended_message_keeps_the_earlier_prompt_of_limited_templates(
    source: str, before: str
) -> None:
    limited = template(source, OFFER + before)
    assert list(find_changes(lambda chat: limited.write(chat, {}, (TOOL,)))) == []


@pytest.mark.parametrize("num_calls", [1, 2])
def test_blank_text_before_calls_does_not_become_an_empty_answer(num_calls: int) -> None:
    one_call = "{{ refuse('one') if m.tool_calls | length > 1 }}"
    limited = template(one_call + "{{ m.content if not m.tool_calls }};" + TAGGED_CALLS, OFFER)
    calls = tuple(ToolCall(str(number), TOOL.name, "{}") for number in range(num_calls))
    blank, empty = (
        limited.write([USER, Message("assistant", text, calls=calls), USER], {}, (TOOL,))
        for text in ("\n\n", "")
    )
    assert blank == empty
