"""Fuzzes what the daemon does with a tool's schema, a template's markers and a model's output."""

from collections.abc import Iterator
from typing import Annotated, Any

import msgspec

from pxd.chat.conversation import Tool, ToolCall
from pxd.chat.reasoning import THINK, ReasoningMarkers
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tools.tool_formats import ArgumentTags, ToolCallFormat
from pxd.cluster.model_settings import MAX_STOP_LENGTH, MAX_STOPS
from pxd.serving.requests.outputs.output_text import OutputText
from tests.chat.made_up_templates import TEMPLATES, chat_tokenizer, format_of
from tests.fuzz.target import InvalidCase, Target, decode_case

_Stop = Annotated[str, msgspec.Meta(max_length=MAX_STOP_LENGTH)]

_TEXT = {"type": "string"}
_SCHEMA = {
    "type": "object",
    "properties": {
        "a": {"anyOf": [{"type": "integer", "minimum": 0}, {"enum": ["x", [1]]}]},
        "b": {"type": "array", "items": {"$ref": "#"}},
    },
    "allOf": [{"oneOf": [{"$ref": "#/$defs/c"}, {"required": ["a"]}]}],
    "patternProperties": {"^(c)+$": _TEXT},
    "$defs": {"c": {"required": ["z"], "additionalProperties": _TEXT}},
}
_CALL = ToolCall("functions.f:0", "f", '{"a": "7", "b": [{"a": 1.5}], "c": "x \\n<y>"}')
_NESTED_CALL = '§<run tool="f">§<a>7§</a>§<b>§<li>§<a>1§</a>§</li>§</b>§</run>'


class Case(msgspec.Struct, omit_defaults=True):
    syntax: str | ToolCallFormat
    """A key of `TEMPLATES`, or whatever a tokenizer's worker may report."""
    output: str
    schema: dict[str, Any] = {}
    markers: ReasoningMarkers | None = None
    stops: Annotated[list[_Stop], msgspec.Meta(max_length=MAX_STOPS)] = []
    token_bytes: Annotated[int, msgspec.Meta(ge=8, le=4096)] = 8


def _stream(data: bytes) -> None:
    case = decode_case(data, Case)
    if isinstance(case.syntax, ToolCallFormat):
        if case.syntax.notation == "tags" and "{key}" not in case.syntax.tags.begin:
            raise InvalidCase  # No call in it can be read back, so it is never learned.
        vocabulary = Vocabulary([], markers=case.markers, tool_format=case.syntax)
    elif case.syntax in TEMPLATES:
        vocabulary = chat_tokenizer(TEMPLATES[case.syntax]).vocabulary
    else:
        raise InvalidCase
    output = case.output.encode()
    size = case.token_bytes
    pieces = [output[start : start + size] for start in range(0, len(output), size)]
    vocabulary = msgspec.structs.replace(vocabulary, pieces=pieces)
    text = OutputText(vocabulary, case.stops, [], [Tool("f", "", case.schema)])
    for token in range(len(pieces)):
        if text.add([token], [], None)[-1].finish:
            return
    text.add([], [], "stop")


def _write_calls(family: str) -> str:
    return _NESTED_CALL if family == "invented-nested" else format_of(family).write([_CALL] * 2)


def _write_outputs(family: str) -> list[str]:
    markers = chat_tokenizer(TEMPLATES[family]).vocabulary.markers or THINK
    calls = _write_calls(family)
    return [calls, f"{markers.begin} Hm.\n{markers.end}\nSee `x`:\n```\ny\n```\n{calls}\n Done."]


def _hostile_schemas() -> dict[str, Case]:
    def call(arguments: str, schema: dict[str, Any], count: int = 1) -> Case:
        calls = ", ".join([f"f({arguments})"] * count)
        return Case("llama-4", f"[{calls}]", schema)

    unions = {"allOf": [{"anyOf": [{}, {}]}] * 12, "required": ["z"]}
    pattern = "(" * 18 + "z" + ")+" * 18
    elements = "".join(f"§<a{number}>7§</a{number}>" for number in range(4000))
    return {
        "nested-pattern": call('a="7"', {"patternProperties": {pattern: {"type": "integer"}}}),
        "unions-for-each-call": call('a="7"', unions, count=1000),
        "long-value-for-each-union": call(
            f'a="{[1e-300] * 3000}"',
            {"anyOf": [{}] * 3000, "additionalProperties": {"type": "null"}},
        ),
        "unions-for-each-element": Case(
            "invented-nested", f'§<run tool="f">{elements}§</run>', {"anyOf": [{}] * 4000}
        ),
    }


def _hostile_outputs() -> dict[str, Case]:
    stops = [f"{'a' * 500}{number}{'a' * 40}" for number in range(MAX_STOPS - 1)]
    return {
        "almost-stop-strings": Case("glm", "a" * 20_000, stops=[*stops, "a" * 1023 + "b"]),
    }


def _hostile_markers() -> dict[str, Case]:
    # Nothing begins a second call.
    tags = ArgumentTags("<p={key}>", "</p>")
    syntax = ToolCallFormat("tags", section_begin="<f={name}>", call_end="</f>", tags=tags)
    return {"empty-call-begin": Case(syntax, "<f=g><p=a>x</p></f>")}


def _make_target(name: str, examples: list[Case], hostile: dict[str, Case]) -> Target:
    encode = msgspec.json.encode
    seeds = {key: encode(case) for key, case in hostile.items()}
    return Target(name, _stream, (InvalidCase,), list(map(encode, examples)), seeds)


def targets() -> Iterator[Target]:
    typed = ("qwen3-xml", "llama-4", "invented-nested")
    schemas = [Case(family, _write_calls(family), _SCHEMA) for family in typed]
    yield _make_target("tool schemas", schemas, _hostile_schemas())
    outputs = [
        Case(family, output, token_bytes=size)
        for family in TEMPLATES
        for output in _write_outputs(family)
        for size in (8, 4096)
    ]
    yield _make_target("model outputs", outputs, _hostile_outputs())
    markers = [
        Case(format_of(family), output, markers=THINK)
        for family in TEMPLATES
        for output in _write_outputs(family)
    ]
    yield _make_target("template markers", markers, _hostile_markers())
