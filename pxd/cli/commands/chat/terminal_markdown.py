"""Adapts Rich's Markdown renderer to a model's output, and splits that output into blocks."""

from typing import ClassVar

from markdown_it import MarkdownIt
from pygments.token import Token
from rich.console import Console, ConsoleOptions, JustifyMethod, RenderResult
from rich.markdown import CodeBlock, Heading, Markdown, MarkdownElement
from rich.style import Style
from rich.syntax import ANSISyntaxTheme, Syntax
from rich.theme import Theme

from pxd.views.tables import AMBER, BLUE, GREEN, GREY

# Inline code has a black background otherwise, which a light terminal turns into bars.
THEME = Theme(
    {"markdown.code": f"bold {BLUE}"}
    | dict.fromkeys(
        [
            f"markdown.{part}"
            for part in ("list", "item.number", "link", "link_url", "table.header", "table.border")
        ],
        BLUE,
    )
)
CODE_THEME = ANSISyntaxTheme(
    {
        Token.Comment: Style.parse(GREY),
        Token.Keyword: Style.parse("bold"),
        Token.Name.Function: Style.parse(BLUE),
        Token.Name.Class: Style.parse(BLUE),
        Token.Literal.String: Style.parse(GREEN),
        Token.Literal.Number: Style.parse(AMBER),
    }
)

_PARSER = MarkdownIt("commonmark", {"html": False}).enable(["strikethrough", "table"])


class _Heading(Heading):
    LEVEL_ALIGN: ClassVar[dict[str, JustifyMethod]] = {}
    """Empty, so that no heading is centered."""


class _CodeBlock(CodeBlock):
    """A code block without Rich's padding, which would indent code that users copy."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield Syntax(str(self.text).rstrip(), self.lexer_name, theme=self.theme, word_wrap=True)


class ChatMarkdown(Markdown):
    """Markdown that hides nothing of the model's output.

    Line breaks are kept, HTML tags are shown as text, and links show their target.
    """

    elements: ClassVar[dict[str, type[MarkdownElement]]] = {
        **Markdown.elements,
        "heading_open": _Heading,
        "fence": _CodeBlock,
        "code_block": _CodeBlock,
    }

    def __init__(self, text: str) -> None:
        # Rich accepts a theme object, although its annotation asks for a name.
        super().__init__(text, code_theme=CODE_THEME, hyperlinks=False)  # type: ignore[arg-type]
        self.parsed = _PARSER.parse(text)
        for part in (child for token in self.parsed for child in token.children or ()):
            if part.type == "softbreak":
                part.type = "hardbreak"


def split_blocks(text: str) -> list[str]:
    """Split Markdown into top-level blocks. Appending lines can change only the last block."""
    first_lines = [token.map[0] for token in _PARSER.parse(text) if token.map and not token.level]
    lines = text.split("\n")
    ends = [*first_lines[1:], len(lines)]
    # What comes before the first block, such as blank lines, belongs to it.
    starts = [0, *first_lines[1:]]
    return ["\n".join(lines[start:end]) for start, end in zip(starts, ends, strict=True)]
