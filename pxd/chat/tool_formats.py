# ruff: noqa: RUF001 - DeepSeek writes markers with such characters
"""Reads tool calls in the format of each family of models.

mlx-lm has parsers for most families, too. For some texts their time grows with the square of the
length: 4 s for 16 KiB, hours for 1 MiB, in which the daemon would stand still. Here it grows with
the length.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import regex

from pxd.chat.argument_types import typed_arguments
from pxd.chat.conversation import ToolCall
from pxd.chat.python_calls import PythonReader, Unfinished

Schemas = Mapping[str, dict[str, Any]]
"""The JSON schema of each tool's parameters."""

Read = Callable[[str, Schemas], Iterator[tuple[ToolCall, int]]]
"""Yields each call, its id empty if the model writes none, and where it ends. Raises `ValueError`
at a text that is not a call."""


NEVER = "(?!)"
"""Matches nothing."""


class CallSyntax(NamedTuple):
    """What constrained output writes for calls: `begin`, `call` and `end`.

    In `call`, {name} is the function's name, {arguments} are JSON, and {number} is any number.
    `several` calls may stand between `begin` and `end`.
    """

    begin: str
    call: str
    end: str = ""
    several: bool = False


class ToolCallFormat(NamedTuple):
    """How a family writes calls. `begin`, `end` and `drop` are regular expressions.

    Calls lie between `begin` and `end`, or the end of the output; `read` gets both, too. `drop`
    matches markers that are neither text nor calls. `bare` calls may begin the output without a
    marker. Grammars allow all of `forms`, so that the model chooses the one that it knows.
    """

    begin: str
    end: str
    read: Read
    forms: tuple[CallSyntax, ...] = ()
    drop: str = NEVER
    bare: bool = False


def _refuse(constant: str) -> Any:
    raise ValueError(f"{constant} is not JSON")


_JSON = json.JSONDecoder(strict=False, parse_constant=_refuse)


def _decode(text: str, begin: int = 0) -> tuple[Any, int]:
    try:
        return _JSON.raw_decode(text, begin)
    except json.JSONDecodeError as error:
        if error.msg.startswith("Unterminated string"):
            raise Unfinished from error
        raise


def _call(name: Any, arguments: Any, id: Any = None) -> ToolCall:
    if isinstance(arguments, str):
        arguments, _ = _decode(arguments)
    if not isinstance(name, str) or not name.isprintable() or not isinstance(arguments, dict):
        raise ValueError("not a call")
    text = json.dumps(arguments, ensure_ascii=False, allow_nan=False)
    # Raises for half a character, which cannot be sent.
    text.encode()
    return ToolCall(id if isinstance(id, str) and id.isprintable() else "", name, text)


def _read_json(head: str, tail: str = "") -> Read:
    """Reads JSON between `head` and `tail`: the arguments if `head` has a group `name`, else an
    object with name and arguments, or a list of such objects."""
    heads, tails = regex.compile(rf"\s*+{head}\s*+(?=[{{\[])"), regex.compile(rf"(?:\s*+{tail})?")

    def read(text: str, _: Schemas) -> Iterator[tuple[ToolCall, int]]:
        end = 0
        while found := heads.match(text, end):
            value, end = _decode(text, found.end())
            if closed := tails.match(text, end):
                end = closed.end()
            named = found.groupdict()
            if named.get("name"):
                yield _call(named["name"], value, named.get("id")), end
            else:
                for call in [_from_object(each) for each in _listed(value)]:
                    yield call, end

    return read


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


_ARGUMENT_KEYS = ("arguments", "parameters", "args")
_CALL_KEYS = ("name", "tool_name", "id", "tool_call_id", "type")


def _from_object(value: Any) -> ToolCall:
    if not isinstance(value, dict):
        raise ValueError("not a call")
    given = (value.get(key) for key in _ARGUMENT_KEYS)
    arguments = next((each for each in given if each is not None), None)
    if arguments is None and value.keys() - {*_ARGUMENT_KEYS, *_CALL_KEYS}:
        # They may be arguments, and the tool must not run without them.
        raise ValueError("not a call")
    name = value.get("name", value.get("tool_name"))
    return _call(name, {} if arguments is None else arguments, value.get("id"))


def _read_tags(call: str, key: str, value_end: str, call_end: str) -> Read:
    """Reads calls whose arguments are plain text between tags. If `key` has a group `type`, that
    counts instead of the schema."""
    calls, keys = regex.compile(rf"\s*+{call}"), regex.compile(rf"\s*+{key}")
    value_ends, call_ends = regex.compile(value_end), regex.compile(call_end)

    def read(text: str, schemas: Schemas) -> Iterator[tuple[ToolCall, int]]:
        end = 0
        while begun := calls.match(text, end):
            end = begun.end()
            texts, declared = {}, {}
            while found := keys.match(text, end):
                closed = value_ends.search(text, found.end())
                if closed is None:
                    raise Unfinished
                name = found["key"].replace("&quot;", '"').replace("&amp;", "&")
                texts[name] = text[found.end() : closed.start()]
                if kind := found.groupdict().get("type"):
                    declared[name] = {"type": {"true": "string", "false": None}.get(kind, kind)}
                end = closed.end()
            finished = call_ends.match(text, end)
            if finished is None:
                raise ValueError("not a call")
            end = finished.end()
            arguments = typed_arguments(texts, schemas.get(begun["name"], {}))
            arguments |= typed_arguments(
                {name: texts[name] for name in declared}, {"properties": declared}
            )
            yield _call(begun["name"], arguments), end

    return read


_OBJECT = '\n{"name": "{name}", "arguments": {arguments}}\n'


def _or_json(own: Read, *markers: tuple[str, str], drop: str = NEVER) -> ToolCallFormat:
    """The format of calls that `own` reads between one of these pairs of markers.

    They may be JSON, too: no grammar can hold arguments in other notations to their schema.
    """
    begin, end = ("|".join(map(regex.escape, each)) for each in zip(*markers, strict=True))
    read_json = _read_json(f"(?:{begin})?", f"(?:{end})")
    is_json = regex.compile(rf"\s*+(?:{begin})\s*+\{{")

    def read(text: str, schemas: Schemas) -> Iterator[tuple[ToolCall, int]]:
        return (read_json if is_json.match(text) else own)(text, schemas)

    forms = tuple(CallSyntax(first, _OBJECT, last) for first, last in markers)
    return ToolCallFormat(begin, end, read, forms, drop)


def _read_unquoted(quote: str) -> Read:
    """Reads `call:name{key:value}`, where `quote` stands before and after strings."""
    head = regex.compile(r"<[^>]*>\s*+call:([^\s{]+)\s*+(?=\{)")
    escaped = regex.escape(quote)
    part = regex.compile(rf"{escaped}(.*?){escaped}|([^{{}}\[\],:<]+)(:?)", regex.DOTALL)

    def as_json(found: regex.Match[str]) -> str:
        if found[1] is not None:
            return json.dumps(found[1])
        return json.dumps(found[2].strip()) + ":" if found[3] else found[2]

    def read(text: str, _: Schemas) -> Iterator[tuple[ToolCall, int]]:
        if text.count(quote) % 2:
            raise Unfinished
        if begun := head.match(text):
            end = text.rfind("}") + 1
            arguments = _JSON.decode(part.sub(as_json, text[begun.end() : end]))
            yield _call(begun[1], arguments), end

    return read


_TAG = r"\s*+(?:<[^<>]*>)?\s*+"


def _read_python(text: str, _: Schemas) -> Iterator[tuple[ToolCall, int]]:
    """Reads `name(key=value)`, several of them in lines or in a list."""
    reader = PythonReader(text, regex.match(_TAG, text).end())
    calls = [_call(*each) for each in reader.calls()]
    if not regex.fullmatch(_TAG, text, pos=reader.position):
        raise ValueError("not a call")
    for call in calls:
        yield call, reader.position


_llama_json = _read_json(r"(?:<\|python_\w+\|>|;)?")


def _read_llama(text: str, schemas: Schemas) -> Iterator[tuple[ToolCall, int]]:
    """Reads JSON (Llama 3) or Python (Llama 4)."""
    bare = text.lstrip()[0] in "[{"
    python = regex.match(r"(?:<\|python_\w+\|>)?\s*+\[|<\|python_start\|>\s*+\w", text)
    read = _read_python if python else _llama_json
    for call, end in read(text, schemas):
        if bare and call.name not in schemas:
            # Only the name tells such a call from content in JSON.
            raise ValueError("not a call")
        yield call, end


def _named_tags(call: str, key: str, *outer: str) -> ToolCallFormat:
    """Tags with an attribute `name`; one of `outer` encloses all calls."""
    read = _read_tags(
        rf'(?:<(?:{"|".join(outer)})>\s*+)?<{call} name="?(?P<name>[^">]+)"?/?>',
        rf'<{key} name="?(?P<key>[^">]+)"?(?: string="(?P<type>\w+)")?>',
        rf"</{key}>(?=\s*+(?:<{key} |</{call}>))",
        rf"(?<=/>)|\s*+</{call}>",
    )
    return _or_json(read, *((f"<{name}>", f"</{name}>") for name in outer))


def _keys_and_values(prefix: str) -> ToolCallFormat:
    begin, end = f"<{prefix}tool_call>", f"</{prefix}tool_call>"
    key, value = f"{prefix}arg_key>", f"{prefix}arg_value>"
    read = _read_tags(
        rf"{begin}\s*+(?P<name>[^\s<]+)",
        rf"<{key}(?P<key>[^<]*)</{key}\s*+<{value}",
        rf"</{value}(?=\s*+(?:<{key}|{end}))",
        rf"\s*+(?={end})",
    )
    return _or_json(read, (begin, end))


_TO = r"(?: |(?<=[ \n]))to=functions\.(?P<name>[^\s<]+)"
_HARMONY = (
    rf"(?:<\|start\|>\w+)?(?:{_TO}<\|channel\|>\w+|<\|channel\|>\w+{_TO})"
    r"[^<{]*(?:<\|constrain\|>[^<{]*)?<\|message\|>"
)

PLAIN = "<tool_call>"
"""The format for models whose templates do not know tools."""

FORMATS = {
    "｜DSML｜": _named_tags(
        "｜DSML｜ ?invoke",
        "｜DSML｜ ?parameter",
        "｜DSML｜function_calls",
        "｜DSML｜tool_calls",
        "｜DSML｜ calls",
    ),
    "<｜tool▁calls▁begin｜>": ToolCallFormat(
        "<｜tool▁calls▁begin｜>",
        "<｜tool▁calls▁end｜>",
        _read_json(
            r"(?:<｜tool▁calls▁begin｜>\s*+)?<｜tool▁call▁begin｜>(?:function<｜tool▁sep｜>"
            r"(?P<name>[^\s<]+)\s*+```json|(?P<name>[^\s<]+)\s*+<｜tool▁sep｜>)",
            r"(?:```\s*+)?<｜tool▁call▁end｜>",
        ),
        tuple(
            CallSyntax(
                "<｜tool▁calls▁begin｜>",
                f"<｜tool▁call▁begin｜>{call}<｜tool▁call▁end｜>",
                "<｜tool▁calls▁end｜>",
                several=True,
            )
            for call in (
                "{name}<｜tool▁sep｜>{arguments}",
                "function<｜tool▁sep｜>{name}\n```json\n{arguments}\n```",
            )
        ),
    ),
    "<|tool_calls_section_begin|>": ToolCallFormat(
        r"<\|tool_calls_section_begin\|>",
        r"<\|tool_calls_section_end\|>",
        _read_json(
            r"(?:<\|tool_calls_section_begin\|>\s*+)?<\|tool_call_begin\|>\s*+"
            r"(?P<id>(?:functions\.)?(?P<name>[^\s:<]+)(?::\d+)?)\s*+<\|tool_call_argument_begin\|>",
            r"<\|tool_call_end\|>",
        ),
        (
            CallSyntax(
                "<|tool_calls_section_begin|>",
                "<|tool_call_begin|>functions.{name}:{number}<|tool_call_argument_begin|>"
                "{arguments}<|tool_call_end|>",
                "<|tool_calls_section_end|>",
                several=True,
            ),
        ),
    ),
    # Kimi K3.
    "<|open|>": _or_json(
        _read_tags(
            r'(?:<\|open\|>tools<\|sep\|>)?<\|open\|>call tool="(?P<name>[^"]+)"[^<]*<\|sep\|>',
            r'<\|open\|>argument key="(?P<key>[^"]*)"(?: type="(?P<type>\w+)")?<\|sep\|>',
            r"<\|close\|>argument<\|sep\|>(?=<\|(?:open|close)\|>)",
            r"\s*+<\|close\|>call<\|sep\|>",
        ),
        ("<|open|>tools<|sep|>", "<|close|>tools<|sep|>"),
        drop=r"<\|(?:open|close)\|>(?:response|message)<\|sep\|>",
    ),
    # gpt-oss. What has no recipient among the functions is text.
    "<|constrain|>": ToolCallFormat(
        _HARMONY,
        r"<\|(?:call|end|return)\|>",
        _read_json(_HARMONY),
        (
            CallSyntax(
                "<|channel|>commentary to=functions.",
                "{name} <|constrain|>json<|message|>{arguments}",
            ),
        ),
        drop=r"(?:<\|start\|>\w+)?<\|channel\|>[^<{]*(?:<\|constrain\|>[^<{]*)?<\|message\|>"
        r"|<\|(?:call|end|return)\|>",
    ),
    # Cohere's, from Command R7B on.
    "<|START_ACTION|>": ToolCallFormat(
        r"<\|START_ACTION\|>",
        r"<\|END_ACTION\|>",
        _read_json(r"(?:<\|START_ACTION\|>)?", r"<\|END_ACTION\|>"),
        (
            CallSyntax(
                "<|START_ACTION|>",
                '[\n    {"tool_call_id": "{number}", "tool_name": "{name}", '
                '"parameters": {arguments}}\n]',
                "<|END_ACTION|>",
            ),
        ),
        drop=r"<\|(?:START|END)_(?:RESPONSE|TEXT)\|>",
    ),
    # Granite 3 and Phi-4-mini.
    "<|tool_call|>": ToolCallFormat(
        r"<\|tool_call\|>",
        r"<\|/tool_call\|>",
        _read_json(r"(?:<\|tool_call\|>)?", r"<\|/tool_call\|>"),
        (CallSyntax("<|tool_call|>", f"[{_OBJECT.strip()}]"),),
    ),
    # OLMo 3.
    "<function_calls>": _or_json(_read_python, ("<function_calls>", "</function_calls>")),
    "<minimax:tool_call>": _named_tags("invoke", "parameter", "minimax:tool_call"),
    "<atem:function_calls>": _named_tags("atem:invoke", "atem:parameter", "atem:function_calls"),
    "<|tool_call>": _or_json(_read_unquoted('<|"|>'), ("<|tool_call>", "<tool_call|>")),
    "<start_function_call>": _or_json(
        _read_unquoted("<escape>"), ("<start_function_call>", "<end_function_call>")
    ),
    '<function name="': _or_json(
        _read_tags(
            '<function name="(?P<name>[^"]+)">',
            r'<param name="(?P<key>[^"]+)">(?:<!\[CDATA\[)?',
            r"(?:\]\]>)?</param>(?=\s*+(?:<param |</function>))",
            r"\s*+</function>",
        ),
        ("<function name=", "</function>"),
    ),
    "<longcat_arg_key>": _keys_and_values("longcat_"),
    "<arg_key>": _keys_and_values(""),
    "<|tool_call_start|>": _or_json(_read_python, ("<|tool_call_start|>", "<|tool_call_end|>")),
    "<function=": _or_json(
        _read_tags(
            r"(?:<tool_call>\s*+)?<function=(?P<name>[^\s<>]+)>",
            r"<parameter=(?P<key>[^\n<>]+)>\n?",
            # Some models forget to close a parameter.
            r"\n?</parameter>(?=\s*+(?:<parameter=|</function>))|\n(?=<parameter=[^\n<>]+>\n)"
            r"|\n?(?=</function>\s*+</tool_call>)",
            r"\s*+</function>",
        ),
        ("<tool_call>", "</tool_call>"),
        ("<function=", "</tool_call>"),
    ),
    "[TOOL_CALLS]": ToolCallFormat(
        r"\[TOOL_CALLS\]",
        NEVER,
        _read_json(
            r"(?:\[TOOL_CALLS\]\s*+)?(?:(?P<name>[^\s\[\]{}]++)\s*+"
            r"(?:\[CALL_ID\](?P<id>[^\s\[]+))?\s*+(?:\[ARGS\])?)?"
        ),
        (
            CallSyntax("[TOOL_CALLS]", "{name}[ARGS]{arguments}"),
            CallSyntax("[TOOL_CALLS]", f"[{_OBJECT.strip()}]"),
        ),
    ),
    PLAIN: ToolCallFormat(
        "<tool_call>",
        "</tool_call>",
        _read_json("(?:<tool_call>)?", "</tool_call>"),
        (CallSyntax("<tool_call>", _OBJECT, "</tool_call>"),),
    ),
    **dict.fromkeys(
        # Llama 3 and 4.
        ("<|python_tag|>", "<|python_start|>"),
        ToolCallFormat(
            r"<\|python_(?:tag|start)\|>",
            r"<\|python_end\|>",
            _read_llama,
            (CallSyntax("", '{"name": "{name}", "parameters": {arguments}}'),),
            bare=True,
        ),
    ),
}
"""By the marker in the chat template, or else in the vocabulary, of models that use a format."""
