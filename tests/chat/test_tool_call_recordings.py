# ruff: noqa: RUF001 - DeepSeek writes markers with such characters
"""Recorded answers of nine families of models, and the right reading of each.

The package canitoolcall has them, and the rules by which readings are compared.
"""

from canitoolcall.checks import case_status, run_checks
from canitoolcall.fixtures import Family, Fixture, load_families, load_fixtures
from canitoolcall.results import Observation, ParsedToolCall, ParseResult, Status

from pxd.chat.detokenizer import Vocabulary
from pxd.chat.reasoning import KNOWN
from pxd.serving.requests.generation import Tool
from pxd.serving.requests.output_text import OutputText
from tests.chat.test_detokenizer import BYTE_LEVEL, vocabulary_of

VOCABULARY = vocabulary_of(BYTE_LEVEL)
NAMES = {VOCABULARY.piece(token): token for token in reversed(range(256))}

TEXT = {
    "glm/glm47-missing-last-close-arg-value",
    "gpt-oss/llamacpp-builtin-python-recipient",
    "gpt-oss/harmony-truncated-in-header",
    "kimi/k2i-vllm-noise-between-markers",
}
"""Broken calls that others repair or leave out, and that are text here; and one of a tool that
gpt-oss has by itself."""

MARKERS = {
    "gemma4": "<|channel>thought",
    "gpt-oss": "<|channel|>analysis<|message|>",
    "kimi-k3": "<|open|>think<|sep|>",
    "mistral": "[THINK]",
}
KEYS = {
    "deepseek": "<｜tool▁calls▁begin｜>",
    "deepseek-dsml": "｜DSML｜",
    "gemma4": "<|tool_call>",
    "glm": "<arg_key>",
    "gpt-oss": "<|constrain|>",
    "kimi": "<|tool_calls_section_begin|>",
    "kimi-k3": "<|open|>",
    "llama": "<|python_tag|>",
    "mistral": "[TOOL_CALLS]",
    "qwen3-hermes": "<tool_call>",
    "qwen3-xml": "<function=",
}


def read(fixture: Fixture, family: Family, step: int) -> ParseResult:
    """What pxd makes of an answer that comes in pieces of `step` bytes."""
    [model, *_], kind = fixture.models, fixture.family
    if "Kimi-K3" in model:
        kind = "kimi-k3"
    if any(name in model for name in ("V3.2", "V4")):
        kind = "deepseek-dsml"
    begin = "<think>" if "Magistral-Small-2506" in model else MARKERS.get(kind, "<think>")
    prompts = {each.repo: each.default_generation_prompt for each in family.reference_models}
    prompt = fixture.generation_prompt
    prompt = (prompts.get(model) or "") if prompt is None else prompt
    known = Vocabulary(
        [*VOCABULARY.pieces, prompt.encode()],
        markers=next(markers for markers in KNOWN if markers.begin == begin),
        tool_format=KEYS[kind],
    )
    tools = [
        Tool(tool["function"]["name"], "", tool["function"].get("parameters") or {})
        for tool in fixture.tools
    ]
    answer = OutputText(known, (), [len(VOCABULARY.pieces)], tools)
    tokens = [NAMES[bytes([byte])] for byte in fixture.raw_output.encode()]
    deltas = [answer.add(tokens[at : at + step], (), None) for at in range(0, len(tokens), step)]
    deltas.append(answer.add((), (), "length" if "truncated" in fixture.tags else "stop"))
    return ParseResult(
        content="".join(delta.text for delta in deltas) or None,
        reasoning_content="".join(delta.reasoning for delta in deltas) or None,
        tool_calls=tuple(
            ParsedToolCall(call.name, call.arguments) for delta in deltas for call in delta.calls
        ),
    )


def test_recordings_are_read_as_they_should() -> None:
    families, wrong = load_families(), set()
    for fixture in load_fixtures():
        family = families[fixture.family]
        whole = read(fixture, family, 1 << 20)
        seen = Observation(nonstream=whole, streams={"token": read(fixture, family, 5)})
        if case_status(run_checks(fixture, family, seen)) not in (Status.PASS, Status.SOFT_PASS):
            wrong.add(fixture.id)
    assert wrong == TEXT
