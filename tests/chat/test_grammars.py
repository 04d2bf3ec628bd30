"""Grammars against answers, byte by byte: what a model could write, and what is refused."""

import json
from concurrent.futures import Future
from random import Random
from typing import Any

import jsonschema
import pytest
from llguidance import LLMatcher, LLTokenizer
from msgspec.structs import replace

from pxd.chat.conversation import Constraint, Tool, ToolCall
from pxd.chat.grammars import (
    PARSER_LIMITS,
    GrammarRefused,
    ToolConstraint,
    build_token_table,
    write_grammar,
)
from pxd.chat.reasoning import KNOWN_MARKERS
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.request_options import MAX_GRAMMAR, History, SamplingParams
from pxd.scheduler.sampling import ConstraintError
from pxd.serving.requests.outputs.output_text import OutputText
from pxd.wire import NewRequest
from pxd.worker.sampling.structured_output import GrammarMask
from tests.chat.grammar_matching import PIECES, fits, masks, vocabulary
from tests.chat.made_up_templates import TEMPLATES, chat_tokenizer, format_of
from tests.support.markers import extended_except

pytestmark = pytest.mark.slow

HARMONY = next(markers for markers in KNOWN_MARKERS if markers.content_begin)

YES = Constraint("regex", "yes|no")
WEATHER = Tool(
    "weather", "", {"type": "object", "properties": {"in": {"enum": ["Rome"]}}}, strict=True
)
TIME = Tool("time", "", {"type": "object", "properties": {"at": {"not": {"const": 0}}}})


@pytest.mark.parametrize(
    ("constraint", "right", "wrong"),
    [
        (YES, "yes", "yes!"),
        (Constraint("regex", "a/b\\.é"), "a/b.é", "a/bcé"),
        (Constraint("json_schema", '{"type": "array"}'), '[1, {"a": null}]', '[1, {"a": nil}]'),
        (Constraint("json_schema", "true"), '"x"', "x"),
        (Constraint("json_schema", "{}"), '{\n    "a": [1, 2]\n}', "[\n\n1]"),
        (Constraint("lark", 'start: "a" "b"*'), "abb", "aab"),
        (Constraint("gbnf", 'root ::= "a" [0-9]+'), "a07", "a"),
        (Constraint("gbnf", 'start: "a" /[0-9]+/'), "a07", "a"),
    ],
)
def test_write_grammar_enforces_regex_json_schema_lark_and_gbnf(
    constraint: Constraint, right: str, wrong: str
) -> None:
    grammar = write_grammar(vocabulary(), constraint, None, starts_in_reasoning=False)
    assert fits(grammar, right)
    assert not fits(grammar, wrong)


def test_grammar_allows_one_leading_space_if_the_tokenizer_strips_it() -> None:
    for markers in (None, KNOWN_MARKERS[0]):
        spaced = replace(vocabulary(markers), strips_leading_space=True)
        grammar = write_grammar(spaced, YES, None, starts_in_reasoning=False)
        assert fits(grammar, "yes")
        assert fits(grammar, " yes")
        assert not fits(grammar, "  yes")


def test_reasoning_is_not_constrained() -> None:
    plain = vocabulary(KNOWN_MARKERS[0])
    grammar = write_grammar(plain, YES, None, starts_in_reasoning=False)
    assert fits(grammar, "yes")
    assert fits(grammar, "<think>\nno? {}</think>\n\nyes")
    assert not fits(grammar, "<think>yes</think>maybe</think>yes")
    assert not fits(grammar, "<think>yes")
    grammar = write_grammar(plain, YES, None, starts_in_reasoning=True)
    assert fits(grammar, "no?</think>yes")
    assert not fits(grammar, "yes")


def test_harmony_grammar_requires_channel_markers_before_content() -> None:
    grammar = write_grammar(vocabulary(HARMONY), YES, None, starts_in_reasoning=False)
    assert fits(
        grammar, f"{HARMONY.begin}no?{HARMONY.end}{HARMONY.content_begin_after_reasoning}yes"
    )
    assert fits(grammar, f"{HARMONY.content_begin}yes")
    assert not fits(grammar, "yes")
    assert not fits(grammar, f"{HARMONY.begin}no?<|end|>yes")


def call(name: str, arguments: str) -> str:
    return f'<tool_call>\n{{"name": "{name}", "arguments": {arguments}}}\n</tool_call>'


def test_tool_constraint_enforces_required_single_optional_or_no_calls() -> None:
    both = (WEATHER, TIME)
    needed = write_grammar(
        vocabulary(), None, ToolConstraint(both, is_required=True), starts_in_reasoning=False
    )
    rome, now = call("weather", '{"in": "Rome"}'), call("time", '{"at": 3}')
    assert fits(needed, rome)
    assert fits(needed, f"{rome}\n{now}")
    oslo = call("weather", '{"in": "Oslo"}')
    assert not fits(needed, oslo)
    assert not fits(needed, f"Well, {rome}")
    one = write_grammar(
        vocabulary(),
        None,
        ToolConstraint(both, is_required=True, is_single_call=True),
        starts_in_reasoning=False,
    )
    assert fits(one, now)
    assert not fits(one, f"{now}\n{now}")
    free = write_grammar(vocabulary(), None, ToolConstraint(both), starts_in_reasoning=False)
    assert fits(free, "Well, it rains")
    assert fits(free, f"Well, {rome}")
    assert not fits(free, f"Well, {oslo}")
    none = write_grammar(vocabulary(), None, ToolConstraint(()), starts_in_reasoning=False)
    assert fits(none, "Well, it rains")
    assert not fits(none, f"Well, {rome}")
    assert not fits(none, "</tool_call>")
    or_yes = write_grammar(vocabulary(), YES, ToolConstraint(both), starts_in_reasoning=False)
    assert fits(or_yes, "yes")
    assert fits(or_yes, rome)
    assert not fits(or_yes, f"yes{rome}")


NUMBERS = {"type": "integer", "minimum": 0, "maximum": 9}
KNOW = Tool(
    "know",
    parameters={
        "type": "object",
        "properties": {"of": {"enum": ["</tool_call>", "é", 3]}, "n": NUMBERS},
        "required": ["of"],
        "additionalProperties": False,
    },
    strict=True,
)
LEARN = Tool("learn", parameters={"type": "object", "additionalProperties": False}, strict=True)


def write_at_random(
    grammar: bytes, table: LLTokenizer, known: Vocabulary, random: Random
) -> tuple[list[int], bool]:
    """What a model without any idea could write, and whether it came to an end. It likes long
    tokens."""
    matcher = LLMatcher(table, grammar.decode(), limits=PARSER_LIMITS)
    answer = list[int]()
    while len(answer) < 300:
        tokens = [token for token, allowed in enumerate(matcher.compute_logit_bias()) if allowed]
        long = [token for token in tokens if len(known.piece(token)) > 1]
        token = random.choice(long if long and random.random() < 0.8 else tokens)
        if token in known.eos:
            return answer, True
        matcher.consume_token(token)
        answer.append(token)
    return answer, False


USUAL_FAMILIES = ("gemma4", "gpt-oss", "qwen3", "kimi", "llama", "mistral", "invented-nested")
USUAL_TEMPLATES = [key for key in TEMPLATES if key.startswith(USUAL_FAMILIES)]


@pytest.mark.parametrize("key", extended_except(TEMPLATES, *USUAL_TEMPLATES))
@pytest.mark.parametrize("needed", [True, False])
def test_random_output_under_a_tool_grammar_parses_to_valid_calls(key: str, needed: bool) -> None:
    """In each family's format, after reasoning and without any."""
    learned = chat_tokenizer(TEMPLATES[key]).vocabulary
    random, called = Random(key), 0
    for control in (tuple(range(256, len(learned.pieces))), learned.control):
        known = replace(learned, control=control)
        grammar = write_grammar(
            known, None, ToolConstraint((KNOW, LEARN), needed), starts_in_reasoning=False
        )
        table = build_token_table(known)
        for _ in range(5):
            tokens, ended = write_at_random(grammar, table, known, random)
            answer = OutputText(known, (), (), (KNOW, LEARN))
            deltas = answer.add(tokens, (), "stop" if ended else "length")
            calls = [call for delta in deltas for call in delta.calls]
            for call in calls:
                tool = {"know": KNOW, "learn": LEARN}[call.name]
                jsonschema.validate(json.loads(call.arguments), tool.parameters)
            # A call, or a list of calls, that is cut off stays text.
            if needed and (ended or calls):
                text = "".join(delta.text for delta in deltas)
                assert not text.strip(), known.detokenizer().add(tokens)
            assert not needed or not ended or calls, known.detokenizer().add(tokens)
            called += len(calls)
    assert called or not needed


TREE = {"properties": {"kids": {"type": "array", "items": {"$ref": "#/$defs/tree"}, "maxItems": 1}}}
PLANT = Tool(
    "plant",
    parameters={
        "properties": {
            "code": {"type": "string", "pattern": "^[a-z]+/\\d$"},
            "note": {"type": ["string", "null"], "maxLength": 4},
            "n": NUMBERS,
            "at": {"type": "string", "format": "date-time"},
            "tree": {"$ref": "#/$defs/tree"},
        },
        "required": ["code"],
        "additionalProperties": False,
        "$defs": {"tree": {"type": "object", **TREE}},
    },
    strict=True,
)


@pytest.mark.parametrize("family", ["qwen3-xml", "gemma4", "olmo", "kimi-k3"])
def test_tool_schemas_are_enforced_in_non_json_call_formats(family: str) -> None:
    chat = chat_tokenizer(TEMPLATES[family])
    known = chat.vocabulary
    grammar = write_grammar(
        known, None, ToolConstraint((PLANT,), is_required=True), starts_in_reasoning=False
    )

    def allows(**arguments: object) -> bool:
        text = known.tool_format.write([ToolCall("", "plant", json.dumps(arguments))])
        tokens = chat.encode_text(known.tool_format.lead_at_start + text)
        matcher = LLMatcher(
            build_token_table(known), grammar.decode(), log_level=0, limits=PARSER_LIMITS
        )
        return matcher.consume_tokens(tokens) and matcher.is_accepting()

    assert allows(n=9, note=None, tree={"kids": [{"kids": []}]}, code="a/1")
    assert allows(code="a/1", at="2026-01-31T10:00:00Z")
    assert not allows(code="a/1", at="today")
    assert not allows(n=9)
    assert not allows(code="a/b")
    for wrong in ({"n": 10}, {"note": "longer"}, {"other": 1}, {"tree": {"kids": [{}, {}]}}):
        assert not allows(code="a/1", **wrong)


def nested(schema: object, depth: int) -> object:
    return schema if not depth else {"items": nested(schema, depth - 1)}


@pytest.mark.parametrize(
    ("constraint", "reason"),
    [
        (Constraint("json_schema", "{"), "not valid JSON"),
        (Constraint("json_schema", "[" * 100_000), "not valid JSON"),
        (Constraint("json_schema", "3"), "not an object"),
        (Constraint("json_schema", json.dumps(nested({"not": {}}, 500))), "recursion"),
        (
            Constraint(
                "json_schema",
                '{"properties": {"a": {"anyOf": [{}, {"items": {"contains": {}}}]}}}',
            ),
            r"^properties\.a\.anyOf\[1\]\.items: .*contains",
        ),
        (Constraint("regex", "("), "unclosed group"),
        (Constraint("lark", "start: a"), 'unknown name: "a"'),
        (Constraint("gbnf", 'root ::= "a" b'), "Rule 'b' not found"),
        (Constraint("regex", "a" * MAX_GRAMMAR), "bytes"),
    ],
)
def test_invalid_constraint_raises_grammar_refused_with_the_reason(
    constraint: Constraint, reason: str
) -> None:
    with pytest.raises(GrammarRefused, match=reason):
        write_grammar(vocabulary(), constraint, None, starts_in_reasoning=False)


def test_unsupported_tool_schema_is_refused_only_if_strict() -> None:
    odd = Tool("odd", parameters={"properties": {"a": {"type": "string", "pattern": r"(a)\1"}}})
    grammar = write_grammar(
        vocabulary(), None, ToolConstraint((odd,), is_required=True), starts_in_reasoning=False
    )
    assert fits(grammar, call("odd", '{"a": "c"}'))
    strict = replace(TIME, strict=True)
    with pytest.raises(GrammarRefused, match=r"parameters of time: properties\.at: .*not"):
        write_grammar(vocabulary(), None, ToolConstraint((strict,)), starts_in_reasoning=False)


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        ({"type": "string", "format": "password"}, "x"),
        ({"type": "integer", "format": "int32"}, 3),
        ({"items": {"format": "json-pointer"}, "uniqueItems": False}, ["x", "x"]),
        ({"properties": {"format": {"const": {"format": "x"}}}}, {"format": {"format": "x"}}),
    ],
)
def test_annotation_only_schema_keywords_do_not_constrain_output(
    schema: dict[str, Any], value: object
) -> None:
    constraint = Constraint("json_schema", json.dumps(schema))
    assert fits(
        write_grammar(vocabulary(), constraint, None, starts_in_reasoning=False), json.dumps(value)
    )


def test_grammar_mask_raises_constraint_error_if_it_cannot_continue() -> None:
    ready = masks()
    grammar = write_grammar(vocabulary(), YES, None, starts_in_reasoning=False)
    for opening in (
        NewRequest(1, SamplingParams(grammar=grammar), history=History(output=tuple(b"maybe"))),
        NewRequest(1, SamplingParams(grammar=b"\xff")),
    ):
        with pytest.raises(ConstraintError):
            GrammarMask(opening, ready, len(PIECES)).allowed()
    # Of "yes" and "no", a model with fewer logits has no letter.
    with pytest.raises(ConstraintError, match="none of the tokens"):
        GrammarMask(NewRequest(1, SamplingParams(grammar=grammar)), ready, 20).allowed()
    broken: Future[Any] = Future()
    broken.set_exception(OSError("no tokenizer"))
    with pytest.raises(ConstraintError, match="no tokenizer"):
        GrammarMask(NewRequest(1, SamplingParams(grammar=grammar)), broken, 20).allowed()


def write_forced(family, text, **content_rules):
    """Return the arguments of the call `text`, or None if the grammar refuses it."""
    properties = {"content": {"type": "string", **content_rules}, "path": {"type": "string"}}
    tool = Tool("write", "", {"properties": properties, "required": [*properties]}, strict=True)
    chat = chat_tokenizer(TEMPLATES[family])
    known = chat.vocabulary
    grammar = write_grammar(known, None, ToolConstraint((tool,), True), starts_in_reasoning=False)
    matcher = LLMatcher(
        build_token_table(known), grammar.decode(), log_level=0, limits=PARSER_LIMITS
    )
    tokens = chat.encode_text(text)
    if not (matcher.consume_tokens(tokens) and matcher.is_accepting()):
        return None
    [parsed] = OutputText(known, (), (), [tool]).add(tokens, (), "stop")[0].calls
    return json.loads(parsed.arguments)


@pytest.mark.parametrize(
    ("family", "content", "rules"),
    [
        ("qwen3-xml", 'END = "</parameter>"\nprint(END)', {}),
        ("qwen3-xml", 'END = "</parameter>"\nprint(END)', {"maxLength": 99}),
        ("qwen3-xml", '<a>\n <parameter id="1">é</parameter>\n</a>', {}),
        ("qwen3-xml", "It ends with\n</parameter>\nas usual.", {}),
        ("qwen3-xml", "", {}),
        ("minimax", 'END = "</parameter>"', {}),
    ],
)
def test_forced_call_keeps_a_closing_tag_in_its_value(family, content, rules):
    for arguments in ({"content": content, "path": "a"}, {"path": "a", "content": content}):
        text = format_of(family).write([ToolCall("", "write", json.dumps(arguments))])
        assert write_forced(family, text, **rules) == arguments


def test_forced_call_may_omit_the_line_break_before_a_closing_tag_but_no_argument():
    whole = {"content": "a", "path": "b"}
    text = format_of("qwen3-xml").write([ToolCall("", "write", json.dumps(whole))])
    assert write_forced("qwen3-xml", text.replace("\n</parameter>", "</parameter>")) == whole
    early = text.replace("<parameter=path>", "</function>\n<parameter=path>")
    assert write_forced("qwen3-xml", early) is None
