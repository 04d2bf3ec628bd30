# ruff: noqa: RUF001 - DeepSeek writes markers with such characters
"""Calls in the words of each family of models, whole and in pieces."""

import pytest

from pxd.chat.output_parser import MAX_READS, OutputParser
from tests.chat.made_up_templates import format_of
from tests.chat.tools.parsed_output import TOOLS, divide

PARIS = ("get_weather", {"city": "Paris"})
TIME = ("get_time", {})

# Most are recordings of the package canitoolcall (Apache-2.0).
RECORDED = [
    (
        "qwen3-hermes",
        '<tool_call>{"name": "get_time"}\n{"name": "get_time"}</tool_call>',
        "",
        [TIME, TIME],
    ),
    (
        "gemma4",
        'Done.\n<|tool_call>call:get_weather{"city":<|"|>Paris<|"|>}<tool_call|>',
        "Done.",
        [PARIS],
    ),
    ("llama-4", '[get_weather(days="3", zip="4")]', "", [("get_weather", {"days": 3, "zip": "4"})]),
    (
        "qwen3-hermes",
        'I will.\n<tool_call>\n{"name": "get_weather", "arguments": {"city": "Paris"}}\n'
        '</tool_call>\n<tool_call>\n{"name": "get_time", "arguments": {}}\n</tool_call>',
        "I will.",
        [PARIS, TIME],
    ),
    (
        "qwen3-hermes",
        '<tool_call>\n{"name": "echo", "arguments": {"text": "Use <tool_call> ... </tool_call>"}}\n'
        "</tool_call>",
        "",
        [("echo", {"text": "Use <tool_call> ... </tool_call>"})],
    ),
    (
        "qwen3-xml",
        "before<tool_call>\n<function=get_weather>\n<parameter=zip>\n02139\n</parameter>\n"
        "<parameter=days>\n3\n</parameter>\n<parameter=text>\nClose </parameter> and </function>."
        "\n\n</parameter>\n</function>\n</tool_call>after",
        "beforeafter",
        [
            (
                "get_weather",
                {"zip": "02139", "days": 3, "text": "Close </parameter> and </function>.\n"},
            )
        ],
    ),
    (
        "glm",
        "<tool_call>get_weather<arg_key>city</arg_key><arg_value>  Paris </arg_value>"
        "<arg_key>days</arg_key><arg_value>3</arg_value></tool_call>\n<tool_call>get_time\n</tool_call>",
        "",
        [("get_weather", {"city": "  Paris ", "days": 3}), TIME],
    ),
    (
        "gemma4",
        '<|tool_call>call:f{a b:{c:[1,-2e-05,<|"|>x,y} "q"<|"|>]},d:null}<tool_call|> Done.',
        " Done.",
        [("f", {"a b": {"c": [1, -2e-05, 'x,y} "q"']}, "d": None})],
    ),
    (
        "gpt-oss",
        "<|channel|>commentary<|message|>Let me check.<|end|><|start|>assistant "
        "to=functions.get_time<|channel|>commentary <|constrain|>json<|message|>{}<|call|>"
        "<|start|>assistant<|channel|>"
        'commentary to=functions.get_weather <|constrain|>json<|message|>{"city": "Paris"}',
        "Let me check.",
        [TIME, PARIS],
    ),
    (
        "deepseek",
        "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>get_weather\n"
        '```json\n{"city": "Paris"}\n```<｜tool▁call▁end｜><｜tool▁calls▁end｜>',
        "",
        [PARIS],
    ),
    (
        "deepseek-v4.1",
        '\n\n<｜DSML｜ calls>\n<｜DSML｜ invoke name="get_weather">\n'
        '<｜DSML｜ parameter name="city" string="true">Paris</｜DSML｜ parameter>\n'
        '<｜DSML｜ parameter name="n" string="false">2.50</｜DSML｜ parameter>\n'
        "</｜DSML｜ invoke>\n</｜DSML｜ calls>",
        "",
        [("get_weather", {"city": "Paris", "n": 2.5})],
    ),
    (
        "mistral",
        'Hi[TOOL_CALLS]get_weather[ARGS]{"city": "Paris"}[TOOL_CALLS]get_time[ARGS]{}',
        "Hi",
        [PARIS, TIME],
    ),
    (
        "llama",
        '{"name": "get_weather", "parameters": {"city": "Paris"}}',
        "",
        [PARIS],
    ),
    (
        "llama-4",
        "[get_weather(city='Paris'), get_time()]",
        "",
        [PARIS, TIME],
    ),
    (
        "olmo",
        '<function_calls>get_weather(city="Paris", text="f(</function_calls>")\nget_time()'
        "</function_calls>",
        "",
        [("get_weather", {"city": "Paris", "text": "f(</function_calls>"}), TIME],
    ),
    (
        "cohere",
        '<|START_ACTION|>[\n    {"tool_call_id": "0", "tool_name": "get_weather", "parameters": '
        '{"city": "Paris"}}\n]<|END_ACTION|>',
        "",
        [PARIS],
    ),
    ("cohere", "<|START_RESPONSE|>Hi!<|END_RESPONSE|>", "Hi!", []),
    (
        "granite",
        '<|tool_call|>[{"name": "get_weather", "arguments": {"city": "Paris"}}]<|/tool_call|>',
        "",
        [PARIS],
    ),
    (
        "granite",
        '<|tool_call|> [{"name": "get_weather", "arguments": {"city": "Paris"}}, '
        '{"name": "get_time", "arguments": {}}]',
        "",
        [PARIS, TIME],
    ),
    (
        "kimi-k3",
        "<|close|>response<|sep|><|open|>tools<|sep|><|open|>call "
        'tool="get_weather" index="1"<|sep|>'
        '<|open|>argument key="city" type="string"<|sep|>Paris<|close|>argument<|sep|>'
        "<|close|>call<|sep|><|close|>tools<|sep|><|close|>message<|sep|>",
        "",
        [PARIS],
    ),
    (
        "qwen3-hermes",
        '<tool_call>{"name": "get_weather", "args": {"city": "Paris"}}</tool_call>'
        '<tool_call>{"name": "get_time", "arguments": null}</tool_call>',
        "",
        [PARIS, TIME],
    ),
    (
        "minimax",
        '<minimax:tool_call><invoke name="get_weather"><parameter name="text">a </parameter> b'
        "</parameter>\n</invoke></minimax:tool_call>",
        "",
        [("get_weather", {"text": "a </parameter> b"})],
    ),
    (
        "minicpm",
        '<function name="get_weather"><param name="text"><![CDATA[a </param> b]]></param>'
        "</function>",
        "",
        [("get_weather", {"text": "a </param> b"})],
    ),
]


@pytest.mark.parametrize(("key", "text", "said", "calls"), RECORDED)
def test_each_familys_tool_calls_parse_whole_and_streamed(
    key: str, text: str, said: str, calls: list
) -> None:
    assert divide(key, [text]) == (said, calls)
    assert divide(key, list(text)) == (said, calls)


def test_model_generated_tool_call_id_is_kept() -> None:
    calls = OutputParser(format_of("kimi"), TOOLS)
    parsed = calls.add(
        "<|tool_calls_section_begin|><|tool_call_begin|>functions.get_time:7"
        "<|tool_call_argument_begin|>{}<|tool_call_end|><|tool_calls_section_end|>"
    )
    [delta] = parsed.calls
    assert (parsed.content, delta.id, delta.name) == ("", "functions.get_time:7", "get_time")


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("qwen3-hermes", "a < b\n\n"),
        ("qwen3-hermes", "<tool_call>not JSON</tool_call>"),
        ("qwen3-hermes", '<tool_call>{"name": "f", "arguments": {"a": "cu'),
        ("qwen3-hermes", '<tool_call>{"name": "f", "arguments": {"a": 1e999}}</tool_call>'),
        ("qwen3-hermes", '<tool_call>{"name": "f", "arguments": {"a": "\\ud800"}}</tool_call>'),
        ("qwen3-hermes", "<tool_call>" + "[" * 5000 + "</tool_call>"),
        ("qwen3-hermes", '<tool_call>{"name": "get_weather", "city": "Paris"}</tool_call>'),
        ("glm", "<tool_call>get_ti"),
        ("llama", '{"name": "Paris", "parameters": {}}'),
        ("llama", '{"a": 1} is a dict'),
    ],
)
def test_malformed_or_lookalike_tool_call_stays_text(key: str, text: str) -> None:
    assert divide(key, [text]) == (text, [])
    assert divide(key, list(text)) == (text, [])


def test_a_broken_call_does_not_spoil_the_next() -> None:
    text = '<tool_call>{"name"}</tool_call> <tool_call>{"name": "get_time"}</tool_call>'
    assert divide("qwen3-hermes", list(text)) == ('<tool_call>{"name"}</tool_call> ', [TIME])


def test_call_exceeding_max_reads_and_all_later_output_stay_text() -> None:
    call = '<tool_call>{"name": "get_time"}</tool_call>'
    text = '<tool_call>{"name": "' + "</tool_call>" * 3 * MAX_READS
    assert divide("qwen3-hermes", [text, call]) == (text + call, [])


def test_without_tools_calls_are_text() -> None:
    text = '<tool_call>{"name": "get_time"}</tool_call>'
    assert divide("qwen3-hermes", list(text), []) == (text, [])


def test_streamed_gpt_oss_call_after_a_newline_is_parsed() -> None:
    call = "to=functions.get_time<|channel|>commentary<|constrain|>json<|message|>{}<|call|>"
    assert divide("gpt-oss", list("\n" + call)) == ("", [TIME])
