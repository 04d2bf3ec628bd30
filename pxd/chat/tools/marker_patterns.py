"""Converts the markers of a tool call format, such as `<function={name}>`, to regular expressions.

A placeholder such as `{name}` becomes a named group. Markers come from an untrusted template, so
all other text is escaped, and the groups use possessive quantifiers, which never backtrack.
"""

from collections.abc import Iterable

import regex

from pxd.chat.tools.tool_formats import (
    TAG,
    TAG_GROUP,
    ToolCallFormat,
)

MAX_SPACE = 32
"""The longest run of white space in a marker. Without a bound, searching would be quadratic."""
SPACE = rf"\s{{0,{MAX_SPACE}}}+"
OUTPUT_END = r"(?![\s\S])"
"""Unlike `\\Z`, this makes a partial match wait for further text."""
# The pattern for each placeholder of a marker.
PLACEHOLDER_PATTERNS = {
    "{name}": r'(?P<name>[^\s<>"\[\]{}()|=]{1,256}+(?<!/))',
    "{id}": r'(?P<id>[^\s<>"\[\]{}]{1,64}+)',
    "{number}": r"\d{1,9}+",
    "{key}": r'(?P<key>(?!/)[^\n<>"]{1,256}+)',
    "{type}": r"(?P<type>\w{1,32}+)",
    # Kimi's ids, which it sometimes shortens.
    "functions.{name}:{number}": (
        r"(?P<id>(?:functions\.)?+(?P<name>[^\s:<]{1,256}+)(?::\d{1,9}+)?+)"
    ),
}
# Splits a marker into placeholders, tags, words and single characters.
_PIECE = regex.compile("|".join([*map(regex.escape, PLACEHOLDER_PATTERNS), TAG.pattern, r"\w+|\S"]))


def marker_to_regex(marker: str) -> str:
    """Return a pattern for a marker with any white space inside it, and none around it."""
    pieces = _PIECE.findall(marker)
    patterns = []
    for piece, following in zip(pieces, [*pieces[1:], ""], strict=False):
        pattern = PLACEHOLDER_PATTERNS.get(piece) or regex.escape(piece)
        if piece in PLACEHOLDER_PATTERNS and regex.match(r"[^\w.-]", following):
            # A name ends where the rest of the marker begins.
            # So add that character to those that the placeholder's class excludes: in
            # "{name}:", the name's class "[^...]" becomes "[^:...]".
            pattern = pattern.replace("[^", "[^" + regex.escape(following[0]))
        patterns.append(pattern)
    return SPACE.join(patterns)


def closing_marker_to_regex(marker: str) -> str:
    """Return a pattern for a marker that may stop after any of its tags.

    The pattern for "</function></tool_call>" also matches "</function>".
    """
    lengths = {len(marker), *(tag.end() for tag in TAG_GROUP.finditer(marker))}
    return any_of(marker_to_regex(marker[:length]) for length in sorted(lengths, reverse=True))


def closing_tags_to_regex(tool_format: ToolCallFormat) -> str:
    """Return a pattern for any one of the tags that end calls, or a misspelling of one."""
    ends = [tool_format.section_end, tool_format.call_end]
    tags = TAG_GROUP.findall(" ".join(ends))
    return any_of([*map(marker_to_regex, ends + tags), r"</[^<>\s]{0,64}+>?+"])


def any_of(patterns: Iterable[str]) -> str:
    """Join the patterns that are not empty. Without any, the result matches nothing."""
    return "(?:" + ("|".join(dict.fromkeys(filter(None, patterns))) or "(?!)") + ")"


def trailing_space_to_regex(marker: str) -> str:
    """Return a pattern for exactly the white space at the end of a marker."""
    return str(regex.escape(marker[len(marker.rstrip()) :]))
