"""Extracts a PDF page's printed text, with the meaning that lies in its position.

pypdf has two modes. *Plain* follows the order of drawing, which is the order of reading, but turns
any gap into one space, so a table loses its empty cells. *Layout* pads each row with spaces, but
interleaves an article's columns, skips embedded graphics, and reverses Arabic and Hebrew.
"""

import math
import re
import unicodedata
from collections import Counter
from itertools import pairwise
from typing import Any, NamedTuple

from pypdf import PageObject, Transformation
from pypdf.errors import PyPdfError

MIN_PROSE_WORDS = 4
MIN_INTERLEAVED_LINES = 4

_CELL_GAP = re.compile(r"\S {4,}\S")
_EXPONENT = re.compile(r"[-+\N{MINUS SIGN}]?[0-9]+")
_SUPERSCRIPTS = str.maketrans("0123456789+-\N{MINUS SIGN}", "⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻⁻")


class TextRun(NamedTuple):
    """Text in one font on one line. The start of its baseline and its size are in points."""

    text: str
    x: float
    y: float
    size: float
    width: float = 0.0
    is_value: bool = False
    """Whether somebody has added it to the page, as a form's value or a comment."""

    @property
    def end(self) -> float:
        return self.x + self.width


def read_printed_text(page: PageObject) -> str:
    runs: list[TextRun] = []

    def add_run(text: str, matrix: Any, text_matrix: Any, _font: Any, font_size: float) -> None:
        if text:
            placed = Transformation(tuple(text_matrix)).transform(Transformation(tuple(matrix)))
            _, _, up_x, up_y, x, y = placed.ctm
            runs.append(TextRun(text, x, y, font_size * math.hypot(up_x, up_y)))

    lines = page.extract_text(visitor_text=add_run).split("\n")
    if any(map(str.strip, lines)):
        lines = _align_columns(lines, _read_rows(page))
    return "\n".join(_correct_exponents(lines, runs)).strip("\n")


def _read_rows(page: PageObject) -> list[str]:
    try:
        layout = page.extract_text(extraction_mode="layout", layout_mode_space_vertically=False)
    except (ArithmeticError, LookupError, PyPdfError, RecursionError, TypeError, ValueError):
        return []  # This mode is experimental, and the plain text is still right.
    return layout.split("\n")


def _align_columns(lines: list[str], rows: list[str]) -> list[str]:
    """Choose between the plain `lines` and the layout's `rows`, and lose no character."""
    table_rows = {_squeeze(row): row for row in rows if _CELL_GAP.search(row)}
    if not table_rows:
        return lines
    characters = Counter(_squeeze("".join(lines)))
    is_complete = characters <= Counter("".join(rows))
    directions = {unicodedata.bidirectional(character) for character in characters}
    is_right_to_left = "R" in directions or "AL" in directions  # Hebrew's class, and Arabic's
    if is_complete and not is_right_to_left and not _interleaves_prose(lines, rows):
        return rows
    return [table_rows.get(_squeeze(line), line) for line in lines]


def _interleaves_prose(lines: list[str], rows: list[str]) -> bool:
    """Whether the rows part many lines of prose from their successors, as in an article."""
    layout = _squeeze("".join(rows))
    prose = dict.fromkeys(_squeeze(line) for line in lines if _is_prose(line))
    offsets = [(layout.find(line), index) for index, line in enumerate(prose)]
    order = [index for offset, index in sorted(offsets) if offset >= 0]
    num_jumps = sum(later != earlier + 1 for earlier, later in pairwise(order))
    return num_jumps >= max(MIN_INTERLEAVED_LINES, len(order) / 4)


def _is_prose(line: str) -> bool:
    # Chinese and Japanese have no spaces, so every four letters there count as a word.
    return len(re.findall(r"[\u2e80-\u9fff]{4}|[^\W\d\u2e80-\u9fff]{2,}", line)) >= MIN_PROSE_WORDS


def raise_exponents(runs: list[TextRun]) -> list[str]:
    """Return each run's text, with small, raised numbers as superscripts.

    Otherwise, ten to the sixth would read 106.
    """
    raised = [run.text for run in runs]
    printed = [(index, run) for index, run in enumerate(runs) if run.text.strip()]
    for (_, base), (index, run) in pairwise(printed):
        is_raised = run.size < 0.9 * base.size and 0.15 < (run.y - base.y) / base.size < 0.8
        if is_raised and _EXPONENT.fullmatch(run.text.strip()):
            raised[index] = run.text.translate(_SUPERSCRIPTS)
    return raised


def _correct_exponents(lines: list[str], runs: list[TextRun]) -> list[str]:
    plain_lines = "".join(run.text for run in runs).split("\n")
    pairs = zip(plain_lines, "".join(raise_exponents(runs)).split("\n"), strict=True)
    corrections = {_squeeze(old): _squeeze(new) for old, new in pairs if old != new}

    def correct(line: str) -> str:
        if (correction := corrections.get(_squeeze(line))) is None:
            return line
        # Keep the line's white space, and take all other characters from the correction.
        corrected = iter(correction)
        return "".join(char if char.isspace() else next(corrected) for char in line)

    return [correct(line) for line in lines]


def _squeeze(text: str) -> str:
    return "".join(text.split())
