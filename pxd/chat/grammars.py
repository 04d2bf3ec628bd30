"""Builds llguidance grammars for structured output and tool calls.

`pxd.executors.structured_output` enforces them. Reasoning may come first, and is not constrained.
"""

import json
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
from llguidance import (
    LLMatcher,
    LLParserLimits,
    LLTokenizer,
    TokenizerWrapper,
    grammar_from,
    regex_to_lark,
)

from pxd.chat.conversation import Constraint, Tool
from pxd.chat.detokenizer import Vocabulary
from pxd.chat.schemas import PARTS_BY_NAME, for_grammar
from pxd.chat.tool_formats import FORMATS, PLAIN, CallSyntax
from pxd.models.errors import ModelError
from pxd.wire import MAX_GRAMMAR

LIMITS = LLParserLimits(max_lexer_states=50_000, verbose_errors=False)
"""A state takes one to two kB. The fuel (work limit) for each mask is llguidance's default."""

TRIAL_S = 0.5
"""Processor time for a matcher and its first mask, during which a step waits."""
TOO_COMPLEX = "it is too complex or nested too deeply; simplify it"

_HEAD = """%llguidance {"no_forcing": true}
TEXT: /(?s:.*)/
SPACE: /[ \\n]{0,8}/
"""

_WHITESPACE = r" |\n[ \t]{0,16}"
"""A space, or a new line with its indentation: weak models would write white space for ever."""

_DEPTH = 16
"""The maximum depth in a schema at which errors are located."""

Part = dict[str, Any]
"""A grammar in llguidance's notation that others can refer to by its `name`."""


class GrammarRefused(ModelError):
    """A schema, regular expression or grammar that is wrong or cannot be enforced."""


class ToolConstraint(msgspec.Struct, frozen=True):
    """Which functions the output may call. `needed` allows no other output, and `one` no second
    call.

    Without `strict`, what a function's schema says beyond llguidance's abilities is ignored.
    """

    functions: tuple[Tool, ...]
    needed: bool = False
    one: bool = False


def write_grammar(
    vocabulary: Vocabulary,
    constraint: Constraint | None,
    calls: ToolConstraint | None,
    *,
    thinks: bool,
) -> bytes:
    """Write the grammar of an output that matches `constraint` or calls a function. Without a
    constraint, any text may come before calls, or instead of them if none is `needed`.

    `thinks` says that the prompt ends inside the reasoning. Raises `GrammarRefused`.
    """
    if not vocabulary.eos:
        raise GrammarRefused("this model has no end-of-sequence token")
    control = {vocabulary.piece(t).decode(errors="replace"): t for t in vocabulary.control}
    rules, parts, outputs = [_HEAD], [], list[str]()
    if calls is None or not calls.needed:
        outputs.append("PROSE" if constraint is None else "@constraint")
        parts += [] if constraint is None else [_constraint(constraint)]
    if calls is not None:
        own, plain = FORMATS[vocabulary.tool_format], FORMATS[PLAIN]
        # Models that mark where their text begins call something in another part.
        parted = vocabulary.markers is not None and bool(vocabulary.markers.plain)
        forms = own.forms if parted else tuple(dict.fromkeys((*own.forms, *plain.forms)))
        amid_text = "PROSE" in outputs and not parted
        rules += _calls(calls, forms, control, amid_text=amid_text)
        parts += [_function(index, each) for index, each in enumerate(calls.functions)]
        rules.append(_prose(vocabulary, bare=own.bare))
    rules.append(_start(vocabulary, control, outputs, calls, thinks=thinks))
    text = json.dumps({"grammars": [{"lark_grammar": "\n".join(rules)}, *parts]}).encode()
    if len(text) > MAX_GRAMMAR:
        raise GrammarRefused(f"it takes {len(text)} bytes, and {MAX_GRAMMAR} are allowed")
    return text


def try_grammar(table: LLTokenizer, grammar: bytes) -> float:
    """Build a matcher and its first mask as the last stage will, and return the seconds of
    processor time. May take any time and memory. Raises `GrammarRefused`."""
    began = time.thread_time()
    matcher = LLMatcher(table, grammar.decode(), log_level=0, limits=LIMITS)
    matcher.compute_bitmask()
    if error := error_of(matcher):
        raise GrammarRefused(error)
    if (seconds := time.thread_time() - began) > TRIAL_S:
        raise GrammarRefused(TOO_COMPLEX)
    return seconds


def error_of(matcher: LLMatcher) -> str:
    """Why a matcher cannot go on; empty if it can."""
    error = " ".join(matcher.get_error().replace("<non-verbose/>", "").split())
    return "it allows no further token" if error.startswith("NoExtension") else error


class _Table(TokenizerWrapper):
    """A vocabulary in the form that `LLTokenizer` reads."""

    is_tokenizer_wrapper = True
    bos_token_id = None

    def __init__(self, vocabulary: Vocabulary) -> None:
        self.tokens = [piece or b"" for piece in vocabulary.pieces]
        self.eos_token_id = vocabulary.eos[0]
        self.special_token_ids = [*vocabulary.control, *vocabulary.eos]

    def __call__(self, text: str) -> list[int]:
        """Tokenizing is only needed to force tokens, which these grammars switch off."""
        raise NotImplementedError


def table_of(vocabulary: Vocabulary) -> LLTokenizer:
    """Takes a second and 100 MiB for 150,000 tokens."""
    if not vocabulary.eos:
        raise ValueError("it has no end-of-sequence token")
    return LLTokenizer(_Table(vocabulary), eos_token=list(vocabulary.eos))


def trial_table(vocabulary: Vocabulary) -> LLTokenizer:
    """A small table for `try_grammar`: only control tokens and those of at most one character."""
    kept = {*vocabulary.control, *vocabulary.eos}
    pieces = [
        piece if piece and (token in kept or len(piece.decode(errors="replace")) == 1) else None
        for token, piece in enumerate(vocabulary.pieces)
    ]
    return table_of(msgspec.structs.replace(vocabulary, pieces=pieces))


def _prose(vocabulary: Vocabulary, *, bare: bool) -> str:
    """A rule for text in which nothing can be taken for reasoning or a call without a marker."""
    begins = [re.escape(vocabulary.markers.begin)] if vocabulary.markers else []
    if bare:
        begins.append(r"[\[{]")
    without = f" & ~/(?s:\\s*({'|'.join(begins)}).*)/" if begins else ""
    return f"PROSE: /(?s:.*)/{without}"


def _calls(
    calls: ToolConstraint,
    forms: Sequence[CallSyntax],
    control: Mapping[str, int],
    *,
    amid_text: bool,
) -> Iterator[str]:
    """Rules for calls, the first of which may come `amid_text`."""
    ways = []
    for index, form in enumerate(forms):
        begin, end = _exactly(form.begin, control), _exactly(form.end, control)
        bodies = [
            _body(form.call, function.name, number, control)
            for number, function in enumerate(calls.functions)
        ]
        yield f"body{index}: {' | '.join(bodies)}"
        several = "+" if form.several and not calls.one else ""
        yield f"rest{index}: body{index}{several} {end} SPACE"
        first = begin
        if amid_text and begin:
            yield _up_to(f"first{index}", begin, "PROSE")
            first = f"first{index}"
        more = "" if calls.one else f" ({begin} rest{index})*"
        ways.append(f"{first} rest{index}{more}")
    yield f"calls: {' | '.join(ways)}"


def _body(text: str, name: str, number: int, control: Mapping[str, int]) -> str:
    values = {
        "{name}": json.dumps(json.dumps(name, ensure_ascii=False)[1:-1], ensure_ascii=False),
        "{arguments}": f"@arguments{number}",
        "{number}": "/[0-9]{1,4}/",
    }
    pieces = re.split(f"({'|'.join(values)})", text)
    return " ".join(values.get(piece) or _exactly(piece, control) for piece in pieces)


def _start(
    vocabulary: Vocabulary,
    control: Mapping[str, int],
    outputs: Sequence[str],
    calls: ToolConstraint | None,
    *,
    thinks: bool,
) -> str:
    """The rule for reasoning and content together."""

    def rest(before_text: str, before_calls: str) -> str:
        ways = [f"{before_text} {output}" for output in outputs]
        return " | ".join([*ways, f"{before_calls} calls"] if calls else ways)

    # The first output token's leading space may not be part of the text.
    space = '" "? ' if vocabulary.drops_space else ""
    if vocabulary.markers is None:
        return f"start: {space}({rest('', '')})"
    begin, end, plain, after = (_exactly(marker, control) for marker in vocabulary.markers)
    # What comes after the reasoning, whether the model goes on with text or with a call.
    turn = after.removesuffix(plain) if plain else ""
    rules = f"{_up_to('reasoning', end)}\nreasoned: reasoning SPACE ({rest(after, turn)})\n"
    if thinks:
        return f"{rules}start: reasoned"
    return f"{rules}start: {space}({begin} reasoned | {rest(plain, '')})"


def _up_to(name: str, marker: str, text: str = "TEXT") -> str:
    """A rule for any text and then a marker, which is one text or begins with a control token."""
    # Text is lazy: it ends where the marker first appears.
    return f"{name}{'' if marker.startswith('<') else '[lazy]'}: {text} {marker}"


def _exactly(text: str, control: Mapping[str, int]) -> str:
    """Lark's expression for a text that may contain control tokens."""
    names = "|".join(re.escape(name) for name in control if name in text)
    pieces = re.split(f"({names})", text) if names else [text]
    return " ".join(
        f"<[{control[piece]}]>" if piece in control else json.dumps(piece, ensure_ascii=False)
        for piece in pieces
        if piece
    )


def _constraint(constraint: Constraint) -> Part:
    kind, text = constraint.kind, constraint.text
    if kind == "json_schema":
        return _json("constraint", text, lenient=False)
    try:
        lark = f"start: /{regex_to_lark(text)}/" if kind == "regex" else grammar_from(kind, text)
    except ValueError as error:
        raise GrammarRefused(str(error)) from error
    part = {"name": "constraint", "lark_grammar": lark}
    if wrong := _error_in(part):
        raise GrammarRefused(wrong)
    return part


def _function(index: int, function: Tool) -> Part:
    name = f"arguments{index}"
    try:
        schema = json.dumps({"type": "object", **function.parameters})
        return _json(name, schema, lenient=not function.strict)
    except GrammarRefused as error:
        if not function.strict:
            return _json(name, '{"type": "object"}', lenient=True)
        raise GrammarRefused(f"the parameters of {function.name}: {error}") from error


def _json(name: str, text: str, *, lenient: bool) -> Part:
    try:
        given = json.loads(text)
        schema = for_grammar(given, given)
    except (ValueError, RecursionError) as error:
        raise GrammarRefused(f"the schema is not valid JSON: {error}") from error
    if schema is True:
        schema = {}
    if not isinstance(schema, dict):
        raise GrammarRefused("the schema is not an object")
    options = {"whitespace_pattern": _WHITESPACE, "lenient": lenient, "coerce_one_of": True}
    part = {"name": name, "json_schema": {**schema, "x-guidance": options}}
    if wrong := _error_in(part):
        raise GrammarRefused(f"{_error_path(schema, wrong)}{wrong}")
    return part


def _error_path(schema: dict[str, Any], error: str) -> str:
    """Where in the schema the innermost part is that causes the error by itself."""
    shared = {name: schema[name] for name in ("$defs", "definitions") if name in schema}
    path: list[str] = []
    while len(path) < _DEPTH:
        for step, part in _parts(schema):
            if _error_in({"json_schema": {**shared, **part}}) == error:
                path.append(step)
                schema = part
                break
        else:
            break
    return f"{'.'.join(path)}: " if path else ""


def _parts(schema: dict[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    found: list[tuple[str, Any]] = []
    for keyword, value in schema.items():
        if keyword in PARTS_BY_NAME and isinstance(value, dict):
            found += ((f"{keyword}.{name}", part) for name, part in value.items())
        elif isinstance(value, list):
            found += ((f"{keyword}[{index}]", part) for index, part in enumerate(value))
        else:
            found.append((keyword, value))
    return [(step, part) for step, part in found if isinstance(part, dict)]


def _error_in(part: Part) -> str:
    """What llguidance objects to; empty if nothing."""
    wrong, messages = LLMatcher.validate_grammar_with_warnings(
        json.dumps({"grammars": [part]}), limits=LIMITS
    )
    return " ".join(messages[0].split()) if wrong else ""
