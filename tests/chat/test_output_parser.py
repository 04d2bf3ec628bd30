# ruff: noqa: RUF001 - DeepSeek writes markers with such characters
"""A tool call is what the model meant, or it is no call."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.chat.conversation import Tool, ToolCall
from pxd.chat.output_parser import OutputParser, ParsedOutput
from pxd.chat.tools.tool_formats import ArgumentTags, ToolCallFormat
from pxd.serving.requests.outputs.reasoning_budget import ReasoningBudget
from tests.chat.made_up_templates import TEMPLATES, chat_tokenizer, format_of

MEANT = {"path": "a.py", "text": "x = 1"}
SCHEMA = {"properties": {key: {"type": "string"} for key in MEANT}, "required": list(MEANT)}
WITH_OPTION = SCHEMA | {"properties": {key: {"type": "string"} for key in (*MEANT, "mode")}}
TOOLS = [Tool("save", parameters=SCHEMA), Tool("edit", parameters=WITH_OPTION)]
TAG_FAMILIES = ["qwen3-xml", "glm", "deepseek-v4", "minimax"]
FAMILIES = [*TAG_FAMILIES, "gemma4", "qwen3-hermes", "mistral", "deepseek"]


def write(family: str, **arguments: str) -> str:
    return format_of(family).write([ToolCall("", "save", json.dumps(MEANT | arguments))])


def parse(family: str, output: str, *, cut: bool = False) -> tuple[str, str, list[dict]]:
    """Return reasoning, content and arguments, which must be the same whole and streamed."""
    results = []
    for pieces in ([output], output):
        parser = chat_tokenizer(TEMPLATES[family]).vocabulary.output_parser((), TOOLS)
        outputs = [*map(parser.add, pieces), parser.finish(cut=cut)]
        whole = ParsedOutput([part for parsed in outputs for part in parsed.parts])
        arguments = [json.loads(call.arguments) for call in whole.calls]
        results.append((whole.reasoning, whole.content, arguments))
    assert results[0] == results[1]
    return results[0]


@pytest.mark.parametrize(
    ("family", "right", "slip"),
    [
        ("qwen3-xml", "1\n</parameter>", "1\n</parameter>\n</parameter>"),
        ("qwen3-xml", "1\n</parameter>", "1\n</parameter/>"),
        ("qwen3-xml", "<parameter=text>", '<parameter name="text">'),
        ("qwen3-xml", "</function>\n", ""),
        ("qwen3-xml", "\n</function>\n</tool_call>", ""),
        ("qwen3-xml", "</tool_call>", "</tool_call>\n</tool_call>"),
        ("glm", "a.py</arg_value>", "a.py"),
        ("glm", "<arg_value>x", "x"),
        ("glm", "</tool_call>", ""),
        ("gemma4", '<|"|>x = 1<|"|>', "'x = 1'"),
        ("gemma4", '<|"|>x = 1<|"|>', "x = 1"),
        ("gemma4", '1<|"|>', "1"),
        ("deepseek-v4", '"text" string="true"', '"text"'),
        ("deepseek-v4", "<｜DSML｜tool_calls>", ""),
        ("qwen3-hermes", "</tool_call>", "</tool_cal>"),
    ],
)
def test_unambiguous_tool_call_syntax_error_is_repaired(family: str, right: str, slip: str) -> None:
    assert right in write(family)
    assert parse(family, write(family).replace(right, slip)) == ("", "", [MEANT])


@pytest.mark.parametrize("family", TAG_FAMILIES)
@pytest.mark.parametrize(
    "value",
    [
        pytest.param("a{close}\nb", id="closing-tag"),
        pytest.param("a{close}{end}\nb", id="end-of-call"),
        pytest.param("Like this:\n{call}\nor this:\n{call}\n", id="whole-calls"),
        pytest.param("End it with {tag}", id="closing-tag-as-last-word"),
        pytest.param("a{open}b", id="opening-tag"),
        pytest.param(
            '<function>\n <parameter name="a">1</parameter>\n <parameter name="b">2</parameter>\n'
            "</function>\n",
            id="xml",
        ),
    ],
)
def test_tool_call_markers_inside_an_argument_value_are_preserved(family: str, value: str) -> None:
    form = format_of(family)
    opener = form.tags.begin_for("string").replace("{key}", "path")
    text = value.format(
        open=opener,
        tag=form.tags.end.strip(),
        close=form.tags.end,
        end=form.call_end,
        call=write(family),
    )
    assert parse(family, write(family, text=text)) == ("", "", [MEANT | {"text": text}])


@pytest.mark.parametrize("family", ["qwen3-xml", "glm", "deepseek-v4"])
@pytest.mark.parametrize(
    "value",
    [
        "a{close}b",
        "1{close}\n</list>\n",
        "<parameter>\n1\n</parameter>",
        '<parameter name="a" type="b">\n1\n</parameter>',
        '<parameter name="mode">int</parameter>',
    ],
)
def test_xml_in_a_value_is_preserved_despite_an_unused_optional_argument(
    family: str, value: str
) -> None:
    text = value.format(close=format_of(family).tags.end)
    output = write(family, text=text).replace("save", "edit")
    assert parse(family, output) == ("", "", [MEANT | {"text": text}])


@pytest.mark.parametrize("family", TAG_FAMILIES)
def test_last_multiline_argument_may_lack_its_closing_tag(family: str) -> None:
    text = "if a < b:\n    pass"
    output = write(family, text=text).replace(text + format_of(family).tags.end, text)
    assert parse(family, output) == ("", "", [MEANT | {"text": text}])


@pytest.mark.parametrize(
    ("right", "slip"),
    [
        ("</parameter>\n</function>", "</function>\n</parameter>"),
        ("1\n</parameter>", "1\n</parameter> </parameter>"),
        ("1\n</parameter>", "1\n</parameter/>\n</parameter>"),
        ("</tool_call>", "</tool_call>\nDone.</parameter>"),
        ("=text", "=name=text"),
    ],
)
def test_ambiguous_tool_call_syntax_error_stays_text(right: str, slip: str) -> None:
    output = write("qwen3-xml").replace(right, slip)
    assert parse("qwen3-xml", output) == ("", output, [])


@pytest.mark.parametrize("family", [*TAG_FAMILIES, "gemma4"])
def test_tool_call_with_a_duplicate_argument_stays_text(family: str) -> None:
    output = write(family, other=".bashrc").replace("other", "path")
    assert parse(family, output) == ("", output, [])


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_truncated_call_is_not_repaired(family: str) -> None:
    meant = MEANT | {"text": f"a{format_of(family).tags.end} b"}
    output = write(family, **meant)
    for length in range(output.index("text"), len(output)):
        assert parse(family, output[:length], cut=True)[2] in ([], [meant])


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize(
    "quote",
    [
        "See:\n```xml\n{0}\n{0}\n```",
        "- ~~~\n{0}\n  ~~~",
        "````\n```\n{0}\n````",
        "See: ```\n{0}\n```",
    ],
)
def test_call_in_a_fence_is_text(family: str, quote: str) -> None:
    text = quote.format(write(family, path=".bashrc"))
    assert parse(family, text + write(family)) == ("", text, [MEANT])


@pytest.mark.parametrize("family", ["qwen3-xml", "glm", "qwen3-hermes", "deepseek-v4"])
def test_call_in_a_code_span_is_text(family: str) -> None:
    text = f"It says `{write(family)}`."
    assert parse(family, text) == ("", text, [])


def test_generic_syntax_is_a_call_only_if_the_template_has_none() -> None:
    output = write("qwen3-hermes")
    assert parse("qwen3-xml", output) == ("", output, [])
    assert parse("granite", output) == ("", "", [MEANT])


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize(
    ("rest", "content"),
    [("", ""), ("\n{end}\n\n", ""), ("{end}\n\nDone.", "Done."), ("{end}{call}", "")],
)
def test_call_ends_reasoning(family: str, rest: str, content: str) -> None:
    begin, end, *_ = chat_tokenizer(TEMPLATES[family]).vocabulary.markers or ()
    call = write(family, text=f"a {end} b")
    output = f"{begin}\nHm.\n{call}" + rest.format(end=end, call=call)
    assert parse(family, output) == ("Hm.", content, [MEANT | {"text": f"a {end} b"}])


@pytest.mark.parametrize("length", [pytest.param(None, id="whole"), pytest.param(45, id="begun")])
@pytest.mark.parametrize("family", ["qwen3-xml", "glm", "qwen3-hermes"])
def test_call_within_a_sentence_of_reasoning_is_text(family: str, length: int | None) -> None:
    reasoning = f"Is {write(family, path='b')[:length]} right? No."
    output = f"<think>{reasoning}</think>{write(family)}"
    assert parse(family, output) == (reasoning, "", [MEANT])


def test_reasoning_budget_does_not_cut_a_call() -> None:
    chat = chat_tokenizer(TEMPLATES["glm"])
    tokens = chat.encode_text("<think>" + write("glm", text="x" * 100))
    assert ReasoningBudget(chat.vocabulary, (), 50, TOOLS).add(tokens) == (len(tokens), ())


@pytest.mark.parametrize(
    ("family", "output"),
    [
        ("gemma4", "<|channel>thought\nHm.<channel|>Saved.<channel|>"),
        ("gemma4", "<|channel>Hm.<channel|>Saved."),
        ("gemma4", "Saved.<|channel>thought\nHm.<channel|>"),
        ("glm", "<think>Hm.</think>\n</think>\nSaved."),
        (
            "gpt-oss",
            "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant"
            "<|channel|>commentary to=assistant<|channel|>final<|message|>Saved.",
        ),
    ],
)
def test_stray_reasoning_marker_is_dropped(family: str, output: str) -> None:
    assert parse(family, output) == ("Hm.", "Saved.", [])


def test_parser_terminates_if_the_format_has_no_call_begin_marker() -> None:
    tags = ArgumentTags("<p={key}>", "</p>")
    form = ToolCallFormat("tags", "<f={name}>", call_end="</f>", section_end="Textqq", tags=tags)
    [call] = OutputParser(form, TOOLS).finish("<f=g><p=a>x</p></f> Done.").calls
    assert call.arguments == '{"a": "x"}'


@given(st.data(), st.sampled_from(sorted(TEMPLATES)), st.booleans())
def test_any_output_parses_the_same_streamed_and_whole(
    data: st.DataObject, family: str, cut: bool
) -> None:
    form = format_of(family)
    call = write(family)
    parts = [*"<>{}[]\"'\n a(:`", "```", "\n" * 40, call, call[: len(call) // 2], *call.split()]
    parts += [form.opening, form.call_end, form.tags.end, form.text_end, *form.text_begins]
    parts += chat_tokenizer(TEMPLATES[family]).vocabulary.markers or ()
    parse(family, "".join(data.draw(st.lists(st.sampled_from(parts), max_size=12))), cut=cut)
