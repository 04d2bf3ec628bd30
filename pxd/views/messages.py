"""The layout of errors and warnings: what is wrong, and then one indented remedy per line.

    M does not fit: it needs 19 MiB more memory for a context of 2,048 tokens.
      Use a shorter context: `pxd set M --context 1216`
      See where the memory goes: `pxd plan M --context 2048`

A message is a plain string, so that every API can carry it. Text may be put before a message, but
add to its end only with `with_lines`.
"""

import re
import textwrap

from pxd.views.formats import sanitize
from pxd.views.paths import hide_paths

NEXT_LINE = "\n  "
_COMMAND = re.compile(r"`(pxd |scripts/|sudo )")
_BEFORE_LAST_WORD = re.compile(r"(?<=\S) (?=[^\s`]{1,60}$)", re.MULTILINE)
_CLAUSE_START = re.compile(r"(?=[;:.] )")


def with_lines(message: str, *lines: str) -> str:
    """Append remedies or further messages, each on its own line. Empty and repeated ones are
    left out."""
    parts = (part for text in (message, *lines) for part in text.split(NEXT_LINE))
    kept = list(dict.fromkeys(filter(None, parts)))
    if len(kept) > 1:
        kept = [line if line.endswith((".", "?", "`")) else f"{line}." for line in kept]
    return NEXT_LINE.join(kept)


def first_line(message: str) -> str:
    """Return what is wrong, without the remedies and the full stop."""
    return message.partition(NEXT_LINE)[0].removesuffix(".")


def as_one_line(message: str) -> str:
    return " ".join(message.replace(f"`{NEXT_LINE}", "`. ").split())


def wrap_message(text: str, width: int) -> str:
    """Break long lines between words, but neither within commands nor before a last word."""
    # Turn the spaces within backticks into NULs for now, so that textwrap does not break there.
    protected = re.sub("`[^`]+`", lambda command: command[0].replace(" ", "\0"), text)
    protected = _BEFORE_LAST_WORD.sub("\0", protected)
    wrapper = textwrap.TextWrapper(max(width, 8), break_long_words=False, break_on_hyphens=False)
    lines = []
    for line in protected.split("\n"):
        # The rest of a long remedy must not look like another one.
        wrapper.subsequent_indent = "    " if line.startswith("  ") else ""
        lines.append(wrapper.fill(line))
    return "\n".join(lines).replace("\0", " ")


def sanitize_message(message: str) -> str:
    """Like `sanitize`, but keep a message's indented lines."""
    return NEXT_LINE.join(map(sanitize, message.split(NEXT_LINE)))


def for_guest(message: str) -> str:
    """Remove the lines and clauses with terminal commands, which only the owner can run, and hide
    the owner's paths."""
    problem, *lines = hide_paths(message).split(NEXT_LINE)
    clauses = [clause for clause in _CLAUSE_START.split(problem) if not _COMMAND.search(clause)]
    lines = [line for line in lines if not _COMMAND.search(line) and "`--" not in line]
    return with_lines("".join(clauses).lstrip(";:. "), *lines)
