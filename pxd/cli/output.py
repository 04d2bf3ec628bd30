"""Writes text and tables to standard output, on a terminal or in a pipe."""

import sys

from rich.console import Console, Group, RenderableType

from pxd.views.tables import PIPE_WIDTH

_ASCII = str.maketrans({
    "●": "*", "◐": "~", "○": "o", "✓": "+", "✗": "X", "·": "-", "◀": "<",
    "━": "=", "╌": "-", "─": ".", "…": ".", "→": "->", "–": "-",
})  # fmt: skip
"""Replacements for terminals without Unicode."""


def has_unicode() -> bool:
    return sys.stdout.encoding.lower().startswith("utf")


def screen_width() -> int:
    """Return the number of columns that `show` can use."""
    console = Console()
    return console.width if console.is_terminal else PIPE_WIDTH


def show(*parts: RenderableType) -> None:
    """Write `parts` below each other. In a pipe, use no color and wrap no line."""
    console = Console(highlight=False, emoji=False, markup=False, width=screen_width())
    with console.capture() as captured:
        console.print(Group(*parts))
    text = captured.get() if has_unicode() else captured.get().translate(_ASCII)
    sys.stdout.write("".join(f"{line.rstrip()}\n" for line in text.splitlines()))
