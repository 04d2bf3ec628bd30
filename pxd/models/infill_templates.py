"""Finds out how a model's prompts for fill-in-the-middle (FIM) are written.

A template is a text with `{prefix}` and `{suffix}`. `{ prefix}` begins with the space that a
SentencePiece tokenizer puts before a text. As in llama.cpp, a model is known by its tokens.
"""

import re
from collections.abc import Container

MAX_TEMPLATE = 4096
PREFIX = "{prefix}"
SPACED_PREFIX = "{ prefix}"
SUFFIX = "{suffix}"
PLACEHOLDER = re.compile(r"(\{ ?prefix\}|\{suffix\})")

_DEEPSEEK = "<\uff5cfim\u2581{}\uff5c>"
_FAMILIES = (
    # Qwen, CodeGemma, Granite 4
    ("<|fim_prefix|>", PREFIX, "<|fim_suffix|>", SUFFIX, "<|fim_middle|>"),
    # StarCoder, Granite 3
    ("<fim_prefix>", PREFIX, "<fim_suffix>", SUFFIX, "<fim_middle>"),
    # SantaCoder
    ("<fim-prefix>", PREFIX, "<fim-suffix>", SUFFIX, "<fim-middle>"),
    (_DEEPSEEK.format("begin"), PREFIX, _DEEPSEEK.format("hole"), SUFFIX, _DEEPSEEK.format("end")),
    # Code Llama
    ("\u2581<PRE>", SPACED_PREFIX, "\u2581<SUF>", SUFFIX, "\u2581<MID>"),
    ("<PRE>", SPACED_PREFIX, "<SUF>", SUFFIX, "<MID>"),
    # GLM
    ("<|code_prefix|>", PREFIX, "<|code_suffix|>", SUFFIX, "<|code_middle|>"),
    # Falcon
    ("<|prefix|>", PREFIX, "<|suffix|>", SUFFIX, "<|middle|>"),
    # Codestral, which has the suffix first and no token for the middle
    ("[SUFFIX]", SUFFIX, "[PREFIX]", SPACED_PREFIX),
)


def find_fim_tokens(tokens: Container[str]) -> tuple[str, ...]:
    """Return the FIM tokens of a well-known family among a model's `tokens`; empty if there are
    none."""
    return _drop_placeholders(_match_family(tokens))


def choose_infill_template(added_tokens: Container[str], declared: str = "") -> str:
    """Return the FIM template that a model's files have `declared`, or else that of its family.
    Empty if the model cannot fill in the middle."""
    return declared if is_template(declared) else "".join(_match_family(added_tokens))


def is_template(text: str) -> bool:
    """Return whether a text is short enough, and has exactly one prefix and one suffix
    placeholder."""
    placeholders = sorted(
        match.replace(" ", "") for match in PLACEHOLDER.findall(text[:MAX_TEMPLATE])
    )
    return len(text) <= MAX_TEMPLATE and placeholders == [PREFIX, SUFFIX]


def _match_family(tokens: Container[str]) -> tuple[str, ...]:
    """Return the template parts of the first family whose tokens are all in `tokens`; else
    empty."""
    for parts in _FAMILIES:
        if all(token in tokens for token in _drop_placeholders(parts)):
            return parts
    return ()


def _drop_placeholders(parts: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(part for part in parts if part not in (PREFIX, SPACED_PREFIX, SUFFIX))
