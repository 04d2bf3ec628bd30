"""Finds the words of a PDF's page, each with its position.

A form's box often lies in the middle of one piece of text, so each word needs a position of its
own. pypdf's layout mode knows where each piece begins and ends, but has no public way to say so.
"""

import re
import unicodedata
from dataclasses import replace
from itertools import groupby
from typing import NamedTuple

from pypdf import PageObject, Transformation
from pypdf._text_extraction import get_font_cache
from pypdf._text_extraction._interpreter import TextExtractionContext, TextRun, interpret_content
from pypdf._text_extraction._layout_mode import LayoutTextAssembler
from pypdf.generic import StreamObject

RIGHT_TO_LEFT = "\u0590-\u065f\u066d-\u06ef\u06fa-\u08ff\ufb1d-\ufdff\ufe70-\ufefc"
"""For a character class: Hebrew, Arabic and their relatives, without the Arabic digits."""

_RIGHT_TO_LEFT_GLYPH = re.compile(f"[{RIGHT_TO_LEFT}]+")
_EXPONENT = re.compile(r"[-+\N{MINUS SIGN}0-9]+")
_RAISED = "⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻⁻"
_SUPERSCRIPTS = str.maketrans("0123456789+-\N{MINUS SIGN}", _RAISED)


class Word(NamedTuple):
    """A word or a part of one, with its characters from left to right. The start of its baseline
    and its sizes are in points."""

    text: str
    x: float
    y: float
    size: float
    width: float
    is_value: bool = False
    """Whether somebody has added it to the page, as a form's value or a comment."""

    @property
    def end(self) -> float:
        return self.x + self.width


def turn_upright(page: PageObject) -> Transformation:
    """Return the rotation with which a viewer shows the page."""
    return Transformation().rotate(-page.rotation)


class _WordAssembler(LayoutTextAssembler):
    """Shows each word by itself, so that pypdf works out where it is."""

    def show_text(self, *, run: TextRun | None) -> None:
        if run is None:
            return
        state = self.state
        texts = run.codes if run.is_text else run.font.get_unicode_characters(run.codes)
        for _, group in groupby(zip(run.codes, texts, strict=True), _classify):
            codes, glyphs = zip(*group, strict=True)
            advance = run.font.get_advance(
                "".join(codes),
                font_size=run.font_size,
                character_spacing=state.character_spacing,
                word_spacing=state.word_spacing,
                horizontal_scaling=state.horizontal_scaling,
            )
            # The letters of a ligature come in the order of reading.
            text = "".join(g[::-1] if _RIGHT_TO_LEFT_GLYPH.fullmatch(g) else g for g in glyphs)
            super().show_text(run=replace(run, codes=text, is_text=True, advance=advance))

    def create_form_assembler(self, *, xform: StreamObject) -> LayoutTextAssembler:
        assembler = super().create_form_assembler(xform=xform)
        assembler.__class__ = _WordAssembler  # pypdf would take its own class for embedded pages.
        return assembler


def _classify(glyph: tuple[str, str]) -> str:
    """A line to write on, and a printed box, are words of their own."""
    text = glyph[1]
    return text if text.isspace() or text in ("_", "☐", "□") else "letter"


def read_words(page: PageObject) -> tuple[list[Word], str]:
    """Return the upright words in the order of drawing, and the text in other directions."""
    assembler = _WordAssembler(form_matrix=list(turn_upright(page).ctm))
    context = TextExtractionContext(page.pdf)
    with get_font_cache(page.pdf) as context.font_cache:
        interpret_content(page, assembler, context, "/Contents")
    words: list[Word] = []
    for shown in assembler.tj_ops:
        if shown.text.strip() and not shown.rotated:
            width = shown.displaced_tx - shown.tx
            _append(words, Word(shown.text, shown.tx, shown.ty, abs(shown.font_height), width))
    has_rotated = any(shown.rotated for shown in assembler.tj_ops)
    others = [angle for angle in (0, 90, 180, 270) if angle != page.rotation % 360]
    return words, page.extract_text(orientations=tuple(others)) if has_rotated else ""


def _append(words: list[Word], word: Word) -> None:
    """Add a word, with what it means beside the one that was drawn before it."""
    last = words[-1] if words else word
    if words and all(unicodedata.category(character) == "Mn" for character in word.text):
        # An accent lies above or below its letter, so its position would put it elsewhere.
        words[-1] = last._replace(text=last.text + word.text)
        return
    is_raised = word.size < 0.9 * last.size and 0.15 < (word.y - last.y) / last.size < 0.8
    # Some programs draw each digit by itself.
    is_sequel = word.y == last.y and last.text[-1] in _RAISED and word.x - last.end < word.size / 8
    if (is_raised or is_sequel) and _EXPONENT.fullmatch(word.text):
        word = word._replace(text=word.text.translate(_SUPERSCRIPTS))  # Or 10⁶ would read 106.
    words.append(word)
