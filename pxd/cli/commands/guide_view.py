"""Lays out a guide for a terminal, so that commands can be copied and no text is cut off."""

from typing import ClassVar

from rich.console import Console, ConsoleOptions, RenderResult
from rich.markdown import CodeBlock, Markdown, MarkdownElement, TableElement
from rich.table import Table
from rich.text import Text

MAX_WIDTH = 100


class _CodeBlock(CodeBlock):
    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        # The terminal wraps long lines itself, and joins them again when they are copied.
        for line in self.text.plain.rstrip().splitlines():
            yield Text(f"  {line}", "cyan", no_wrap=True, overflow="ignore")


class _Table(TableElement):
    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for table in super().__rich_console__(console, options):
            if isinstance(table, Table):
                for column in table.columns:
                    column.overflow = "fold"
            yield table


class _Guide(Markdown):
    elements: ClassVar[dict[str, type[MarkdownElement]]] = Markdown.elements | {
        "fence": _CodeBlock,
        "table_open": _Table,
    }


def render_guide(markdown: str) -> str:
    console = Console(width=min(MAX_WIDTH, Console().width))
    with console.capture() as captured:
        console.print(_Guide(markdown, hyperlinks=False), crop=False)
    return captured.get()
