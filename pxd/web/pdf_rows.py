"""Lays out a PDF page's words in rows and columns, with a form's values at their places.

A box often lies in the middle of one piece of text, so each word needs a position of its own.
pypdf's layout mode knows where each piece begins and ends, but has no public way to say so.
"""

import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby
from statistics import median

from pypdf import PageObject, Transformation
from pypdf._text_extraction._interpreter import TextExtractionContext, interpret_content
from pypdf._text_extraction._interpreter import TextRun as ShownText
from pypdf._text_extraction._layout_mode import LayoutTextAssembler
from pypdf.generic import StreamObject

from pxd.web.pdf_layout import TextRun, raise_exponents

MAX_COLUMN = 400
# All of these are shares of the font's size.
_ROW_HEIGHT = 0.6
_WORD_GAP = 0.12
_COLUMN_GAP = 0.9
_COLUMN_WIDTH = 0.45


def turn_upright(page: PageObject) -> Transformation:
    """Return the rotation with which a viewer shows the page."""
    return Transformation().rotate(-page.rotation)


class _WordAssembler(LayoutTextAssembler):
    """Shows each word by itself, so that pypdf works out where it is."""

    def show_text(self, *, run: ShownText | None) -> None:
        if run is None:
            return
        state = self.state
        for _, group in groupby(run.codes, lambda code: _classify(replace(run, codes=code))):
            codes = "".join(group)
            advance = run.font.get_advance(
                codes,
                font_size=run.font_size,
                character_spacing=state.character_spacing,
                word_spacing=state.word_spacing,
                horizontal_scaling=state.horizontal_scaling,
            )
            super().show_text(run=replace(run, codes=codes, advance=advance))

    def create_form_assembler(self, *, xform: StreamObject) -> LayoutTextAssembler:
        assembler = super().create_form_assembler(xform=xform)
        assembler.__class__ = _WordAssembler  # pypdf would take its own class for embedded pages.
        return assembler


def _classify(glyph: ShownText) -> str:
    """A line to write on, and a printed box, are words of their own."""
    text = glyph.get_text()
    return text if text.isspace() or text in ("_", "☐", "□") else "letter"


def read_words(page: PageObject) -> tuple[list[TextRun], str]:
    """Return a page's upright words, and the text that runs in other directions."""
    assembler = _WordAssembler(form_matrix=list(turn_upright(page).ctm))
    interpret_content(page, assembler, TextExtractionContext(page.pdf), "/Contents")
    words = [
        TextRun(word.text, word.tx, word.ty, abs(word.font_height), word.displaced_tx - word.tx)
        for word in assembler.tj_ops
        if word.text.strip() and not word.rotated
    ]
    raised = zip(words, raise_exponents(words), strict=True)
    has_rotated = any(word.rotated for word in assembler.tj_ops)
    others = [angle for angle in (0, 90, 180, 270) if angle != page.rotation % 360]
    rotated = page.extract_text(orientations=tuple(others)) if has_rotated else ""
    return [word._replace(text=text) for word, text in raised], rotated


def lay_out(words: Sequence[TextRun]) -> list[str]:
    """Return the rows from top to bottom. Words that are far apart keep their columns."""
    usual_size = median(word.size for word in words) or 1
    column_width = _COLUMN_WIDTH * usual_size
    margin = min(word.x for word in words)
    lines = []
    for row in _group_rows(words, _ROW_HEIGHT * usual_size):
        if any(map(_is_right_to_left, row)):
            lines.append(_join(_mirror(row), -max(word.end for word in words), column_width))
        else:
            lines.append(_join(row, margin, column_width))
    return lines


def _group_rows(words: Sequence[TextRun], row_height: float) -> Iterator[list[TextRun]]:
    row: list[TextRun] = []
    for word in sorted(words, key=lambda word: -word.y):
        if row and row[0].y - word.y > row_height:
            yield row
            row = []
        row.append(word)
    yield row


def _is_right_to_left(word: TextRun) -> bool:
    return not word.is_value and any(unicodedata.bidirectional(c) in ("R", "AL") for c in word.text)


def _mirror(row: Sequence[TextRun]) -> list[TextRun]:
    """A PDF has Arabic and Hebrew in the order of printing, and not of reading."""
    return [
        word._replace(text=word.text[::-1] if _is_right_to_left(word) else word.text, x=-word.end)
        for word in row
    ]


def _join(row: Sequence[TextRun], margin: float, column_width: float) -> str:
    line = ""
    last: TextRun | None = None
    for word in sorted(row, key=lambda word: word.x):
        column = min(round((word.x - margin) / column_width), MAX_COLUMN)
        if last is None:
            line = " " * column
        elif word.x - last.end > _COLUMN_GAP * word.size:
            line += " " * max(3, column - len(line))
        elif word.is_value or last.is_value:
            # A box belongs to the label that is nearer.
            line += "  " if word.x - last.end > _COLUMN_GAP / 2 * word.size else " "
        elif word.x - last.end > _WORD_GAP * word.size:
            line += " "
        line += word.text
        last = word
    return line
