"""Builds llguidance grammars for structured output and tool calls.

`pxd.executors.sampling.structured_output` enforces them. Reasoning may come first, and is not
constrained.

A grammar describes the model's whole output: optional reasoning, and then text, tool calls or both.
It is a JSON list of *parts*. The first is written in Lark, and refers as `@name` to the others: the
tools' JSON schemas, and the client's constraint.

A *marker* is fixed text by which a model structures its output, such as `<think>` or `<tool_call>`.
A *section* is all calls of one message, and a *lead* is what the model writes before it. The
*trigger* is the marker at which text turns into calls; a format without one can call only at the
start. llguidance's lexer is greedy and never backtracks, so it matters which text forms one
*lexeme*.
"""

import json
import time
from collections.abc import Callable
from functools import partial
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
from pxd.chat.lark_rules import LarkRules, escaped, quoted
from pxd.chat.schemas import PARTS_BY_NAME, for_grammar
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tools.call_grammar import CallGrammar, marker_rule
from pxd.chat.tools.tool_formats import GENERIC, PLACEHOLDER, TAG, first_marker
from pxd.models.errors import ModelError
from pxd.wire import MAX_GRAMMAR

LIMITS = LLParserLimits(max_lexer_states=50_000, verbose_errors=False)
"""A state takes one to two kB. The fuel (work limit) for each mask is llguidance's default."""

TRIAL_S = 0.5
"""The CPU time limit for building a matcher and its first mask, during which a step waits."""
TOO_COMPLEX = "it is too complex or nested too deeply; simplify it"

_WHITESPACE = r" |\n[ \t]{0,16}"
"""A space, or a new line with its indentation: weak models would write white space for ever."""

_ERROR_PATH_DEPTH = 16
"""The maximum depth in a schema at which errors are located."""

Part = dict[str, Any]
"""A grammar in llguidance's notation that others can refer to by its `name`."""


class GrammarRefused(ModelError):
    """A schema, regular expression or grammar that is wrong or cannot be enforced."""


class ToolConstraint(msgspec.Struct, frozen=True):
    """Which functions the output may call.

    Unless a function is `strict`, schema keywords that llguidance cannot enforce are ignored.

    Attributes:
        needed: The output must be calls, not text.
        one: The output may have at most one call.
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
    text = _OutputGrammar(vocabulary, constraint, calls).write(thinks=thinks)
    if len(text) > MAX_GRAMMAR:
        raise GrammarRefused(f"it takes {len(text)} bytes, and {MAX_GRAMMAR} are allowed")
    return text


def try_grammar(table: LLTokenizer, grammar: bytes) -> float:
    """Build a matcher and its first mask as the last stage will, and return the CPU seconds.

    This may take any time and memory. Raises `GrammarRefused`.
    """
    start = time.thread_time()
    matcher = LLMatcher(table, grammar.decode(), log_level=0, limits=LIMITS)
    matcher.compute_bitmask()
    if error := error_of(matcher):
        raise GrammarRefused(error)
    seconds = time.thread_time() - start
    if seconds > TRIAL_S:
        raise GrammarRefused(TOO_COMPLEX)
    return seconds


def error_of(matcher: LLMatcher) -> str:
    """Return why a matcher cannot go on, or "" if it can."""
    error = " ".join(matcher.get_error().replace("<non-verbose/>", "").split())
    return "it allows no further token" if error.startswith("NoExtension") else error


class _TokenTable(TokenizerWrapper):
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


def build_token_table(vocabulary: Vocabulary) -> LLTokenizer:
    """Build llguidance's token table. This takes a second and 100 MiB for 150,000 tokens."""
    if not vocabulary.eos:
        raise ValueError("it has no end-of-sequence token")
    return LLTokenizer(_TokenTable(vocabulary), eos_token=list(vocabulary.eos))


def trial_table(vocabulary: Vocabulary) -> LLTokenizer:
    """Build a small table for `try_grammar`, of control tokens and single characters."""
    kept = {*vocabulary.control, *vocabulary.eos}
    pieces = [
        piece if piece and (token in kept or len(piece.decode(errors="replace")) == 1) else None
        for token, piece in enumerate(vocabulary.pieces)
    ]
    return build_token_table(msgspec.structs.replace(vocabulary, pieces=pieces))


class _OutputGrammar:
    """Builds the grammar for `write_grammar`. The private methods return Lark expressions."""

    def __init__(
        self, vocabulary: Vocabulary, constraint: Constraint | None, calls: ToolConstraint | None
    ) -> None:
        self._vocabulary = vocabulary
        self._tool_format = vocabulary.tool_format
        self._constraint = constraint
        self._calls = calls or ToolConstraint(())
        control = {
            vocabulary.piece(token).decode(errors="replace"): token for token in vocabulary.control
        }
        self._rules = LarkRules(control)
        markers = vocabulary.markers
        # The marker before ordinary text, as in gpt-oss. Most models have none: "".
        self._text_begin = markers.plain if markers else "".join(self._tool_format.text_begins[:1])
        self._json_parts: dict[str, Part] = {}
        self._bodies_by_name = dict(map(self._name_and_body, self._calls.functions))

    def write(self, *, thinks: bool) -> bytes:
        """Return the grammar as JSON. With `thinks`, the prompt has opened the reasoning."""
        rules = self._rules
        tool_format = self._tool_format
        markers = self._vocabulary.markers
        options = [self._content(self._text_begin, tool_format.lead_at_start)]
        if markers:
            content = self._content(markers.after, tool_format.lead_after_reasoning)
            from_inside_reasoning = f"{rules.up_to(markers.end)} {rules.space()} {content}"
            options.append(f"{self._at_start(markers.begin)} {from_inside_reasoning}")
            if self._constraint is None and not markers.plain:
                # Some models skip their reasoning by writing only its end marker.
                options.append(f"{self._at_start(markers.end)} {rules.space()} {content}")
            if thinks:
                options = [from_inside_reasoning]
        # The first output token's leading space may not be part of the text.
        space = '" "? ' if self._vocabulary.drops_space and not thinks else ""
        rules.lines.append(f"start: {space}{rules.choice(options)}")
        parts = [{"lark_grammar": "\n".join(rules.lines)}, *self._json_parts.values()]
        if self._constraint and not self._calls.needed:
            parts.append(_constraint(self._constraint))
        return json.dumps({"grammars": parts}).encode()

    def _at_start(self, marker: str) -> str:
        """Match a marker at a position where the content could begin as well."""
        rules = self._rules
        if not marker:
            return ""
        if self._text_begin or self._calls.needed:
            # No free text can begin here, so the marker competes only with other markers.
            return f'(" " | "\\n")? {rules.literal(marker)}'
        # It must be one lexeme, or the greedy lexer would take it for content.
        return rules.up_to(marker, '""' if self._constraint else r"/[ \n]{0,2}/")

    def _content(self, text_begin: str, lead: str) -> str:
        """Match text after `text_begin`, or calls after `lead`, or both."""
        rules = self._rules
        tool_format = self._tool_format
        options = []
        if self._bodies_by_name:
            options.append(self._section(lead, self._at_start))  # only calls
        begin = self._at_start(text_begin)
        if self._calls.needed:
            if text_begin in tool_format.text_begins and tool_format.lead_after_text:
                # Such a model may write an empty text first.
                options.append(
                    f"{begin} {self._section(tool_format.lead_after_text, rules.literal)}"
                )
            return rules.choice(options)
        end = rules.choice(["", rules.literal(tool_format.text_end)])
        if self._constraint:
            return rules.choice([*options, f"{begin} @constraint {end}"])
        prose = self._prose()
        options.append(f"{begin} {prose} {end}")  # only text
        if self._bodies_by_name and tool_format.trigger:
            begins = rules.choice(map(self._at_start, (text_begin, *tool_format.text_begins)))
            calls = self._section(tool_format.lead_after_text, partial(rules.up_to, text=prose))
            options.append(f"{begins} {calls}")  # text, and then calls
        return rules.choice(options)

    def _prose(self) -> str:
        """Match text in which nothing can be taken for reasoning or for a call."""
        tool_format = self._tool_format
        markers = self._vocabulary.markers
        triggers = [GENERIC.trigger, tool_format.trigger]
        # A model that may not write the first tag of a call tries the next, or the last.
        second = first_marker(tool_format.opening.removeprefix(tool_format.trigger))
        if second.startswith("<"):
            triggers.append(second)
        _, last = tool_format.outer_markers
        if last.startswith("</") and last not in tool_format.text_end:
            triggers.append(last)
        patterns = [f".*{escaped(trigger)}" for trigger in triggers if trigger]
        if markers:
            patterns.append(rf"\s*{escaped(markers.begin)}")
        if not tool_format.trigger:
            # Such calls are a bare list or object, so text must not begin like one.
            patterns.append(r"\s*[\[{]")
        # Any text that does not begin with a match of one of the patterns.
        return self._rules.terminal(f"TEXT & ~/(?s:({'|'.join(patterns)}).*)/")

    def _section(self, lead: str, up_to: Callable[[str], str]) -> str:
        """Match all calls of a message. `up_to(marker)` matches through their first marker."""
        rules = self._rules
        tool_format = self._tool_format
        headers = [tool_format.call_begin, *tool_format.other_call_begins]
        first_calls = []
        for header in headers:
            opening = (lead + tool_format.section_begin + header).lstrip()
            marker = first_marker(opening)
            first_calls.append(f"{up_to(marker)} {self._call(opening.removeprefix(marker))}")
        more_calls = ""
        if tool_format.is_parallel and not self._calls.one:
            separator = marker_rule(rules, tool_format.separator.strip())
            calls = rules.choice(self._call(header.lstrip()) for header in headers)
            gap = f"{separator} {rules.space()}" if separator else ""
            more_calls = f"({rules.space()} {gap} {calls})*"
        end = marker_rule(rules, tool_format.section_end)
        if end and TAG.search(tool_format.call_end):
            end = f"({end})?"  # Some templates leave it out after a single call.
        return rules.rule(f"{rules.choice(first_calls)} {more_calls} {end} {rules.space()}")

    def _call(self, begin: str) -> str:
        """Match one call of any function, from the marker `begin` on."""
        call = begin + "{arguments}" + self._tool_format.call_end
        # Shared by all functions, so that the parser tracks them only from their names on.
        shared = PLACEHOLDER.split(call)[0]
        rests = (
            marker_rule(self._rules, call.removeprefix(shared), name=name, arguments=body)
            for name, body in self._bodies_by_name.items()
        )
        return f"{self._rules.literal(shared)} {self._rules.choice(rests)}"

    def _name_and_body(self, function: Tool) -> tuple[str, str]:
        """Return the expressions for a function's name, and for the body of its calls."""
        text = quoted(function.name)[1:-1]  # escaped as in JSON, without the quotes
        # Where a name competes with a marker, as in `to=search` and `to=self`, it is spelled out.
        name = self._rules.literal(text) if self._text_begin else quoted(text)
        json_rule = partial(self._json_rule, lenient=not function.strict)
        grammar = CallGrammar(self._rules, self._tool_format, _parameters(function), json_rule)
        return name, self._rules.rule(grammar.body(name))

    def _json_rule(self, schema: dict[str, Any], *, lenient: bool) -> str:
        """Add `schema` to the grammar's parts, and return a reference to it.

        If `lenient`, llguidance ignores the keywords that it cannot enforce.
        """
        schema = schema | {"x-guidance": _json_options(lenient=lenient)}
        if self._tool_format.sorts_keys:
            # llguidance enforces the schema's order, so the model would skip earlier keys.
            schema = json.loads(json.dumps(schema, sort_keys=True))
        part = {"name": f"json{len(self._json_parts)}", "json_schema": schema}
        # Equal schemas share one part.
        part = self._json_parts.setdefault(json.dumps(schema), part)
        return f"@{part['name']}"


def _constraint(constraint: Constraint) -> Part:
    """Convert a client's constraint to the part named "constraint". Raises `GrammarRefused`."""
    kind = constraint.kind
    text = constraint.text
    if kind == "json_schema":
        return _schema_part("constraint", text, lenient=False)
    try:
        lark = f"start: /{regex_to_lark(text)}/" if kind == "regex" else grammar_from(kind, text)
    except ValueError as error:
        raise GrammarRefused(str(error)) from error
    part = {"name": "constraint", "lark_grammar": lark}
    if reason := _find_error(part):
        raise GrammarRefused(reason)
    return part


def _parameters(function: Tool) -> dict[str, Any]:
    """Return the schema of a function's parameters in a form that llguidance accepts."""
    try:
        schema = json.dumps({"type": "object", **function.parameters})
        return dict(_schema_part("parameters", schema, lenient=not function.strict)["json_schema"])
    except GrammarRefused as error:
        if not function.strict:
            return {"type": "object"}  # Allow any arguments, and do not fail the request.
        raise GrammarRefused(f"the parameters of {function.name}: {error}") from error


def _json_options(*, lenient: bool) -> dict[str, Any]:
    return {"whitespace_pattern": _WHITESPACE, "lenient": lenient, "coerce_one_of": True}


def _schema_part(name: str, text: str, *, lenient: bool) -> Part:
    """Convert the JSON schema `text` to a validated part. Raises `GrammarRefused`."""
    try:
        root = json.loads(text)
        schema = for_grammar(root, root)
    except (ValueError, RecursionError) as error:
        raise GrammarRefused(f"the schema is not valid JSON: {error}") from error
    if schema is True:
        schema = {}
    if not isinstance(schema, dict):
        raise GrammarRefused("the schema is not an object")
    options = _json_options(lenient=lenient)
    part = {"name": name, "json_schema": {**schema, "x-guidance": options}}
    if reason := _find_error(part):
        raise GrammarRefused(f"{_error_path(schema, reason)}{reason}")
    return part


def _error_path(schema: dict[str, Any], error: str) -> str:
    """Return a message prefix with the path of the innermost subschema that causes `error`."""
    shared = {name: schema[name] for name in ("$defs", "definitions") if name in schema}
    path: list[str] = []
    # Descend into the first child that causes the same error alone, until there is none.
    while len(path) < _ERROR_PATH_DEPTH:
        for step, part in _subschemas(schema):
            if _find_error({"json_schema": {**shared, **part}}) == error:
                path.append(step)
                schema = part
                break
        else:
            break
    return f"{'.'.join(path)}: " if path else ""


def _subschemas(schema: dict[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    """Return the schemas directly inside `schema`, each with its path from there."""
    children: list[tuple[str, Any]] = []
    for keyword, value in schema.items():
        if keyword in PARTS_BY_NAME and isinstance(value, dict):
            children += ((f"{keyword}.{name}", part) for name, part in value.items())
        elif isinstance(value, list):
            children += ((f"{keyword}[{index}]", part) for index, part in enumerate(value))
        else:
            children.append((keyword, value))
    return [(step, part) for step, part in children if isinstance(part, dict)]


def _find_error(part: Part) -> str:
    """Return llguidance's error message for a grammar, or "" if it is valid."""
    is_error, messages = LLMatcher.validate_grammar_with_warnings(
        json.dumps({"grammars": [part]}), limits=LIMITS
    )
    return " ".join(messages[0].split()) if is_error else ""
