"""Builds llguidance grammars for structured output and tool calls.

A grammar covers the model's whole output. For Qwen3 with one tool, it is roughly:

    start: ("<think>" TEXT "</think>")? (text | calls | text calls)
    calls: ("<tool_call>" '{"name": "search", "arguments": ' @json0 "}" "</tool_call>")+

The fixed strings (markers) come from the model's `ReasoningMarkers` and `ToolCallFormat`. `@json0`
refers to a subgrammar: each tool's JSON schema is one, and so is the client's constraint.

Two more kinds of marker appear below. A *lead* is what some models write before their calls. The
*trigger*, here "<tool_call>", tells that a text has ended and calls begin.

When editing, keep in mind that llguidance's lexer is greedy and never backtracks, so it matters
which text forms one lexeme. `pxd.worker.sampling.structured_output` enforces the result.

`OutputParser` must be able to read every call that a grammar allows.
`tests/chat/test_grammars.py` checks that, and matches right and wrong outputs byte by byte.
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
from pxd.chat.lark_rules import LarkRules, escape_regex, quote_literal
from pxd.chat.schemas import SCHEMA_MAP_KEYWORDS, rewrite_for_llguidance
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tools.call_grammar import CallGrammar, marker_rule
from pxd.chat.tools.tool_formats import GENERIC_FORMAT, PLACEHOLDER, TAG, first_marker
from pxd.models.errors import ModelError
from pxd.request_options import MAX_GRAMMAR

PARSER_LIMITS = LLParserLimits(max_lexer_states=50_000, verbose_errors=False)
"""A state takes one to two kB. The fuel (work limit) for each mask is llguidance's default."""

MAX_COMPILE_S = 0.5
"""The CPU time limit for building a matcher and its first mask, during which a step waits."""
TOO_COMPLEX = "it is too complex or nested too deeply; simplify it"

_WHITESPACE = r" |\n[ \t]{0,16}"
"""A space, or a new line with its indentation: weak models would write white space for ever."""

_ERROR_PATH_DEPTH = 16
"""The maximum depth in a schema at which errors are located."""

Subgrammar = dict[str, Any]
"""A grammar in llguidance's notation that others can refer to by its `name`."""


class GrammarRefused(ModelError):
    """A schema, regular expression or grammar that is wrong or cannot be enforced."""


class ToolConstraint(msgspec.Struct, frozen=True):
    """Which functions the output may call.

    Unless a function is `strict`, schema keywords that llguidance cannot enforce are ignored.

    Attributes:
        is_required: The output must be calls, not text.
        is_single_call: The output may have at most one call.
    """

    functions: tuple[Tool, ...]
    is_required: bool = False
    is_single_call: bool = False


def write_grammar(
    vocabulary: Vocabulary,
    constraint: Constraint | None,
    calls: ToolConstraint | None,
    *,
    starts_in_reasoning: bool,
) -> bytes:
    """Write the grammar of an output that matches `constraint` or calls a function. Without a
    constraint, any text may come before calls, or instead of them unless a call is required.

    `starts_in_reasoning` says that the prompt ends inside the reasoning. Raises `GrammarRefused`.
    """
    if not vocabulary.eos:
        raise GrammarRefused("this model has no end-of-sequence token")
    text = _OutputGrammarBuilder(vocabulary, constraint, calls).write(
        starts_in_reasoning=starts_in_reasoning
    )
    if len(text) > MAX_GRAMMAR:
        raise GrammarRefused(f"it takes {len(text)} bytes, and {MAX_GRAMMAR} are allowed")
    return text


def time_grammar_compilation(table: LLTokenizer, grammar: bytes) -> float:
    """Build a matcher and its first mask as the last stage will, and return the CPU seconds.

    This may take any time and memory. Raises `GrammarRefused`.
    """
    start = time.thread_time()
    matcher = LLMatcher(table, grammar.decode(), log_level=0, limits=PARSER_LIMITS)
    matcher.compute_bitmask()
    if error := get_matcher_error(matcher):
        raise GrammarRefused(error)
    seconds = time.thread_time() - start
    if seconds > MAX_COMPILE_S:
        raise GrammarRefused(TOO_COMPLEX)
    return seconds


def get_matcher_error(matcher: LLMatcher) -> str:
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


def build_trial_token_table(vocabulary: Vocabulary) -> LLTokenizer:
    """Build a small table for testing grammars, of control tokens and single characters."""
    kept = {*vocabulary.control, *vocabulary.eos}
    pieces = [
        piece if piece and (token in kept or len(piece.decode(errors="replace")) == 1) else None
        for token, piece in enumerate(vocabulary.pieces)
    ]
    return build_token_table(msgspec.structs.replace(vocabulary, pieces=pieces))


class _OutputGrammarBuilder:
    """Builds the grammar for `write_grammar`.

    Each `_match_` method returns a Lark expression, and adds the rules that it needs to `_rules`.
    In an f-string, expressions with a space between them match one after the other.

    For a model with `<think>`, a constraint and no tools, `write` gives the following. The real
    rules are named r1, r2 and so on, and trivial ones are inlined here:

        start: content | begin reasoning space content
        content: @constraint                // _match_content
        begin[lazy]: "" "<think>"           // _match_leading_marker
        reasoning[lazy]: TEXT "</think>"    // rules.up_to(markers.end)
        space: (" " | "\\n"){0,8}            // rules.space()

    With tools, `content` also has the alternatives with calls from the module's docstring.
    """

    def __init__(
        self, vocabulary: Vocabulary, constraint: Constraint | None, calls: ToolConstraint | None
    ) -> None:
        self._vocabulary = vocabulary
        self._tool_format = vocabulary.tool_format
        self._constraint = constraint
        self._tool_constraint = calls or ToolConstraint(())
        control = {
            vocabulary.piece(token).decode(errors="replace"): token for token in vocabulary.control
        }
        self._rules = LarkRules(control)
        markers = vocabulary.markers
        # The marker before text that begins the output, as in gpt-oss. Most models have none.
        self._first_text_begin = ""
        if markers:
            self._first_text_begin = markers.content_begin
        elif self._tool_format.text_begins:
            self._first_text_begin = self._tool_format.text_begins[0]
        self._json_grammars: dict[str, Subgrammar] = {}
        # For each tool, the Lark expressions of its name and of the body of its calls.
        self._bodies_by_name = dict(map(self._build_tool_rules, self._tool_constraint.functions))
        self._has_tools = bool(self._bodies_by_name)

    def write(self, *, starts_in_reasoning: bool) -> bytes:
        """Return the Lark grammar and its subgrammars as JSON."""
        rules = self._rules
        tool_format = self._tool_format
        markers = self._vocabulary.markers
        # The output is either content alone, or reasoning and then content.
        options = [self._match_content(self._first_text_begin, tool_format.lead_at_start)]
        if markers:
            content = self._match_content(
                markers.content_begin_after_reasoning, tool_format.lead_after_reasoning
            )
            from_inside_reasoning = f"{rules.up_to(markers.end)} {rules.space()} {content}"
            options.append(f"{self._match_leading_marker(markers.begin)} {from_inside_reasoning}")
            if self._constraint is None and not markers.content_begin:
                # Some models skip their reasoning by writing only its end marker.
                options.append(
                    f"{self._match_leading_marker(markers.end)} {rules.space()} {content}"
                )
            if starts_in_reasoning:
                options = [from_inside_reasoning]
        # The first output token's leading space may not be part of the text.
        space = '" "? ' if self._vocabulary.strips_leading_space and not starts_in_reasoning else ""
        rules.lines.append(f"start: {space}{rules.choice(options)}")
        parts = [{"lark_grammar": "\n".join(rules.lines)}, *self._json_grammars.values()]
        if self._constraint and not self._tool_constraint.is_required:
            parts.append(_build_constraint_grammar(self._constraint))
        return json.dumps({"grammars": parts}).encode()

    def _match_leading_marker(self, marker: str) -> str:
        """Match a marker at a position where the content could begin as well."""
        rules = self._rules
        if not marker:
            return ""
        if self._first_text_begin or self._tool_constraint.is_required:
            # No free text can begin here, so the marker competes only with other markers.
            return f'(" " | "\\n")? {rules.literal(marker)}'
        # It must be one lexeme, or the greedy lexer would take it for content.
        # The second argument is what may precede the marker: nothing if there is a constraint, and
        # otherwise up to two spaces or line breaks.
        return rules.up_to(marker, '""' if self._constraint else r"/[ \n]{0,2}/")

    def _match_content(self, text_begin: str, lead: str) -> str:
        """Match text after `text_begin`, or calls after `lead`, or both.

        Calls alone match whenever there are tools. What else matches depends on the request:

            a call is required    an empty text and then calls, if the model writes that
            a constraint          text that meets the constraint
            neither               free text, or free text and then calls

        `scripts/check templates` tries the result with real chat templates. Run it after a change.
        """
        rules = self._rules
        tool_format = self._tool_format
        options = []
        if self._has_tools:
            options.append(self._match_tool_calls(lead, self._match_leading_marker))  # only calls
        begin = self._match_leading_marker(text_begin)
        if self._tool_constraint.is_required:
            if text_begin in tool_format.text_begins and tool_format.lead_after_text:
                # Such a model may write an empty text first.
                calls = self._match_tool_calls(tool_format.lead_after_text, rules.literal)
                options.append(f"{begin} {calls}")
            return rules.choice(options)
        end = rules.choice(["", rules.literal(tool_format.text_end)])
        if self._constraint:
            return rules.choice([*options, f"{begin} @constraint {end}"])
        free_text = self._match_free_text()
        options.append(f"{begin} {free_text} {end}")  # only text
        if self._has_tools and tool_format.trigger:
            begins = rules.choice(
                map(self._match_leading_marker, (text_begin, *tool_format.text_begins))
            )
            calls = self._match_tool_calls(
                tool_format.lead_after_text, partial(rules.up_to, text=free_text)
            )
            options.append(f"{begins} {calls}")  # text, and then calls
        return rules.choice(options)

    def _match_free_text(self) -> str:
        """Match text in which nothing can be taken for reasoning or for a call."""
        tool_format = self._tool_format
        markers = self._vocabulary.markers
        forbidden_markers = [GENERIC_FORMAT.trigger, tool_format.trigger]
        # If only a call's first tag were forbidden, the model would skip it and write the rest.
        second_tag = first_marker(tool_format.opening.removeprefix(tool_format.trigger))
        if second_tag.startswith("<"):
            forbidden_markers.append(second_tag)
        closing_tag = tool_format.closing_tag
        if closing_tag.startswith("</") and closing_tag not in tool_format.text_end:
            forbidden_markers.append(closing_tag)
        patterns = [f".*{escape_regex(trigger)}" for trigger in forbidden_markers if trigger]
        if markers:
            patterns.append(rf"\s*{escape_regex(markers.begin)}")
        if not tool_format.trigger:
            # Such calls are a bare list or object, so text must not begin like one.
            patterns.append(r"\s*[\[{]")
        # Any text that does not begin with a match of one of the patterns.
        return self._rules.terminal(f"TEXT & ~/(?s:({'|'.join(patterns)}).*)/")

    def _match_tool_calls(self, lead: str, match_through: Callable[[str], str]) -> str:
        """Match all calls of a message.

        `lead` is what the model writes before its calls, such as "<|end|><|start|>assistant".

        `match_through` takes the first marker, such as "<tool_call>", and returns an expression for
        all output up to its end. The caller supplies it, because what precedes the marker may have
        to be in the same lexeme:
        - `_match_leading_marker` if the calls begin the content: at most some white space precedes.
        - `rules.literal` after an empty text: nothing precedes.
        - `rules.up_to` with free text, if the calls follow a text: all of that text precedes.
        """
        rules = self._rules
        tool_format = self._tool_format
        headers = [tool_format.call_begin, *tool_format.other_call_begins]
        first_calls = []
        for header in headers:
            opening = (lead + tool_format.section_begin + header).lstrip()
            marker = first_marker(opening)
            first_calls.append(
                f"{match_through(marker)} {self._match_call(opening.removeprefix(marker))}"
            )
        more_calls = ""
        if tool_format.is_parallel and not self._tool_constraint.is_single_call:
            separator = marker_rule(rules, tool_format.separator.strip())
            calls = rules.choice(self._match_call(header.lstrip()) for header in headers)
            gap = f"{separator} {rules.space()}" if separator else ""
            more_calls = f"({rules.space()} {gap} {calls})*"
        end = marker_rule(rules, tool_format.section_end)
        if end and TAG.search(tool_format.call_end):
            end = f"({end})?"  # Some templates leave it out after a single call.
        return rules.rule(f"{rules.choice(first_calls)} {more_calls} {end} {rules.space()}")

    def _match_call(self, begin: str) -> str:
        """Match one call of any function, from the marker `begin` on."""
        call = begin + "{arguments}" + self._tool_format.call_end
        # Shared by all functions, so that the parser tracks them only from their names on.
        shared = PLACEHOLDER.split(call)[0]
        rests = (
            marker_rule(self._rules, call.removeprefix(shared), name=name, arguments=body)
            for name, body in self._bodies_by_name.items()
        )
        return f"{self._rules.literal(shared)} {self._rules.choice(rests)}"

    def _build_tool_rules(self, function: Tool) -> tuple[str, str]:
        """Return the expressions for a function's name, and for the body of its calls."""
        text = quote_literal(function.name)[1:-1]  # escaped as in JSON, without the quotes
        # Where a name competes with a marker, as in `to=search` and `to=self`, it is spelled out.
        name = self._rules.literal(text) if self._first_text_begin else quote_literal(text)
        json_rule = partial(self._add_json_grammar, lenient=not function.strict)
        grammar = CallGrammar(
            self._rules, self._tool_format, _prepare_parameter_schema(function), json_rule
        )
        return name, self._rules.rule(grammar.match_body(name))

    def _add_json_grammar(self, schema: dict[str, Any], *, lenient: bool) -> str:
        """Add `schema` as a subgrammar, and return a reference to it.

        If `lenient`, llguidance ignores the keywords that it cannot enforce.
        """
        schema = schema | {"x-guidance": _json_options(lenient=lenient)}
        if self._tool_format.sorts_keys:
            # llguidance enforces the schema's order, so the model would skip earlier keys.
            schema = json.loads(json.dumps(schema, sort_keys=True))
        part = {"name": f"json{len(self._json_grammars)}", "json_schema": schema}
        # Equal schemas share one subgrammar.
        part = self._json_grammars.setdefault(json.dumps(schema), part)
        return f"@{part['name']}"


def _build_constraint_grammar(constraint: Constraint) -> Subgrammar:
    """Convert a client's constraint to the subgrammar "constraint". Raises `GrammarRefused`."""
    kind = constraint.kind
    text = constraint.text
    if kind == "json_schema":
        return _build_json_grammar("constraint", text, lenient=False)
    try:
        lark = f"start: /{regex_to_lark(text)}/" if kind == "regex" else grammar_from(kind, text)
    except ValueError as error:
        raise GrammarRefused(str(error)) from error
    part = {"name": "constraint", "lark_grammar": lark}
    if reason := _find_error(part):
        raise GrammarRefused(reason)
    return part


def _prepare_parameter_schema(function: Tool) -> dict[str, Any]:
    """Return the schema of a function's parameters in a form that llguidance accepts."""
    try:
        schema = json.dumps({"type": "object", **function.parameters})
        return dict(
            _build_json_grammar("parameters", schema, lenient=not function.strict)["json_schema"]
        )
    except GrammarRefused as error:
        if not function.strict:
            return {"type": "object"}  # Allow any arguments, and do not fail the request.
        raise GrammarRefused(f"the parameters of {function.name}: {error}") from error


def _json_options(*, lenient: bool) -> dict[str, Any]:
    return {"whitespace_pattern": _WHITESPACE, "lenient": lenient, "coerce_one_of": True}


def _build_json_grammar(name: str, text: str, *, lenient: bool) -> Subgrammar:
    """Convert the JSON schema `text` to a validated subgrammar. Raises `GrammarRefused`."""
    try:
        root = json.loads(text)
        schema = rewrite_for_llguidance(root, root)
    except (ValueError, RecursionError) as error:
        raise GrammarRefused(f"the schema is not valid JSON: {error}") from error
    if schema is True:
        schema = {}
    if not isinstance(schema, dict):
        raise GrammarRefused("the schema is not an object")
    options = _json_options(lenient=lenient)
    part = {"name": name, "json_schema": {**schema, "x-guidance": options}}
    if reason := _find_error(part):
        raise GrammarRefused(f"{_locate_schema_error(schema, reason)}{reason}")
    return part


def _locate_schema_error(schema: dict[str, Any], error: str) -> str:
    """Return a message prefix with the path of the innermost subschema that causes `error`."""
    shared = {name: schema[name] for name in ("$defs", "definitions") if name in schema}
    path: list[str] = []
    # Descend into the first child that causes the same error alone, until there is none.
    while len(path) < _ERROR_PATH_DEPTH:
        for step, part in _list_subschemas(schema):
            if _find_error({"json_schema": {**shared, **part}}) == error:
                path.append(step)
                schema = part
                break
        else:
            break
    return f"{'.'.join(path)}: " if path else ""


def _list_subschemas(schema: dict[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    """Return the schemas directly inside `schema`, each with its path from there."""
    children: list[tuple[str, Any]] = []
    for keyword, value in schema.items():
        if keyword in SCHEMA_MAP_KEYWORDS and isinstance(value, dict):
            children += ((f"{keyword}.{name}", part) for name, part in value.items())
        elif isinstance(value, list):
            children += ((f"{keyword}[{index}]", part) for index, part in enumerate(value))
        else:
            children.append((keyword, value))
    return [(step, part) for step, part in children if isinstance(part, dict)]


def _find_error(part: Subgrammar) -> str:
    """Return llguidance's error message for a grammar, or "" if it is valid."""
    is_error, messages = LLMatcher.validate_grammar_with_warnings(
        json.dumps({"grammars": [part]}), limits=PARSER_LIMITS
    )
    return " ".join(messages[0].split()) if is_error else ""
