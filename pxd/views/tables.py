"""Draws tables and bars that fit a terminal's width."""

from collections.abc import Sequence

import msgspec
from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Table
from rich.text import Text

from pxd.views.messages import wrap_message

# These are readable on white and on black. The terminal's own green, yellow, cyan and gray are
# not: each vanishes on some background.
GREEN = "#009600"
RED = "#e03c3c"
AMBER = "#c06800"
BLUE = "#008cb4"
GREY = "#7a7a7a"

PIPE_WIDTH = 10_000
_GAP = 2


class WrappedText(msgspec.Struct):
    """Text that breaks into lines as `wrap_message` does, in whatever width it gets."""

    text: str
    style: str = ""

    def __rich_console__(self, _: Console, options: ConsoleOptions) -> RenderResult:
        yield Text(wrap_message(self.text, options.max_width), self.style)


class Column(msgspec.Struct):
    """A table column whose cells have one or more lines.

    A column of `priority` 0 is always shown. Then 1, 2 and so on are added while they fit.
    If space is short, columns are narrowed to `min_width`, the widest first.
    """

    header: str
    cells: Sequence[Text | str]
    priority: int = 0
    min_width: int | None = None
    """None if the cells must not be cut."""
    align_right: bool = False
    style: str = ""

    @property
    def width(self) -> int:
        lines = [line for cell in self.cells for line in str(cell).split("\n")]
        return max(cell_len(self.header), *map(cell_len, lines)) if lines else len(self.header)

    @property
    def narrowest_width(self) -> int:
        if self.min_width is None:
            return self.width
        return min(self.min_width, self.width)


def _fit_columns(columns: Sequence[Column], width: int) -> dict[str, int]:
    """Return the widths of the columns to show in `width`, by header."""
    widths = {column.header: column.width for column in columns}
    required = [column for column in columns if column.priority == 0]
    optional = [column for column in columns if column.priority != 0]
    free = width - sum(widths[column.header] + _GAP for column in required)
    for column in sorted(required, key=lambda column: column.width, reverse=True):
        if free < 0:
            num_cut = min(-free, column.width - column.narrowest_width)
            widths[column.header] -= num_cut
            free += num_cut
    for column in sorted(optional, key=lambda column: column.priority):
        available = free - _GAP
        if column.narrowest_width <= available:
            widths[column.header] = min(column.width, available)
            free = available - widths[column.header]
        else:
            del widths[column.header]
    return widths


def total_width(*columns: Column) -> int:
    """Return the width in which a table shows all of these columns, uncut."""
    return sum(column.width + _GAP for column in columns)


def build_table(*columns: Column, width: int = PIPE_WIDTH) -> Table:
    """Build a table from the columns that fit into `width`."""
    widths = _fit_columns(columns, width)
    shown = [column for column in columns if column.header in widths]
    drawn = Table(
        box=None,
        header_style=GREY,
        pad_edge=False,
        padding=(0, _GAP, 0, 0),
        show_header=any(column.header.strip() for column in columns),
    )
    for column in shown:
        drawn.add_column(
            column.header,
            width=widths[column.header],
            no_wrap=True,
            overflow="ellipsis",
            justify="right" if column.align_right else "left",
            style=column.style,
        )
    for row in zip(*(column.cells for column in shown), strict=True):
        drawn.add_row(*(Text(cell) if isinstance(cell, str) else cell for cell in row))
    return drawn


def draw_bar(
    start: int, end: int, total: int, width: int, *, color: str = GREEN, done: float = 1.0
) -> Text:
    """Draw where layers [start, end) lie among all. The part not `done`, from 0 to 1, is thin."""
    total = max(total, 1)
    first = min(start * width // total, width - 1)
    min_cells = 1 if end > start else 0
    last = max(first + min_cells, end * width // total)
    solid = round((last - first) * done)
    text = Text(no_wrap=True).append("─" * first, GREY)
    text.append("━" * solid, color).append("╌" * (last - first - solid), color)
    return text.append("─" * (width - last), GREY)
