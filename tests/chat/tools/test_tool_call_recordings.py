"""Recorded answers of nine families of models, and the right reading of each.

The package canitoolcall has them, and the rules by which readings are compared.
"""

import pytest
from canitoolcall.checks import case_status, run_checks
from canitoolcall.fixtures import Family, Fixture, load_families, load_fixtures
from canitoolcall.results import Observation, ParsedToolCall, ParseResult, Status

from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.serving.requests.generation import Tool
from pxd.serving.requests.outputs.output_text import OutputText
from tests.chat.made_up_templates import TEMPLATES, chat_tokenizer
from tests.chat.tokenization.vocabularies import BYTE_LEVEL, vocabulary_of

pytestmark = pytest.mark.slow

VOCABULARY = vocabulary_of(BYTE_LEVEL)
NAMES = {VOCABULARY.piece(token): token for token in reversed(range(256))}

TEXT = {
    "gpt-oss/llamacpp-builtin-python-recipient",
    "gpt-oss/harmony-truncated-in-header",
    "kimi/k2i-vllm-noise-between-markers",
}
"""Broken calls that others repair or leave out, and that are text here; and one of a tool that
gpt-oss has by itself."""


def read(fixture: Fixture, family: Family, step: int) -> ParseResult:
    """What pxd makes of an answer that comes in pieces of `step` bytes."""
    model = fixture.models[0]
    generations = [name for name in TEMPLATES if "-" in name and name in model.lower()]
    learned = chat_tokenizer(TEMPLATES[max(generations, default=fixture.family)]).vocabulary
    prompts = {each.repo: each.default_generation_prompt for each in family.reference_models}
    prompt = fixture.generation_prompt
    prompt = (prompts.get(model) or "") if prompt is None else prompt
    known = Vocabulary(
        [*VOCABULARY.pieces, prompt.encode()],
        markers=learned.markers,
        tool_format=learned.tool_format,
    )
    tools = [
        Tool(tool["function"]["name"], "", tool["function"].get("parameters") or {})
        for tool in fixture.tools
    ]
    answer = OutputText(known, (), [len(VOCABULARY.pieces)], tools)
    tokens = [NAMES[bytes([byte])] for byte in fixture.raw_output.encode()]
    groups = [tokens[at : at + step] for at in range(0, len(tokens), step)]
    deltas = [delta for group in groups for delta in answer.add(group, (), None)]
    deltas.extend(answer.add((), (), "length" if "truncated" in fixture.tags else "stop"))
    return ParseResult(
        content="".join(delta.text for delta in deltas) or None,
        reasoning_content="".join(delta.reasoning for delta in deltas) or None,
        tool_calls=tuple(
            ParsedToolCall(call.name, call.arguments) for delta in deltas for call in delta.calls
        ),
    )


def test_canitoolcall_recordings_parse_correctly_but_for_known_exceptions() -> None:
    families, wrong = load_families(), set()
    for fixture in load_fixtures():
        family = families[fixture.family]
        whole = read(fixture, family, 1 << 20)
        seen = Observation(nonstream=whole, streams={"token": read(fixture, family, 5)})
        if case_status(run_checks(fixture, family, seen)) not in (Status.PASS, Status.SOFT_PASS):
            wrong.add(fixture.id)
    assert wrong == TEXT
