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

from pxd.web.pdf_symbols import SYMBOLS

RIGHT_TO_LEFT = "\u0590-\u065f\u066d-\u06ef\u06fa-\u08ff\ufb1d-\ufdff\ufe70-\ufefc"
"""For a character class: Hebrew, Arabic and their relatives, without the Arabic digits."""

_APART = {"_": "line", "☐": "box", "□": "box"}
_RIGHT_TO_LEFT_GLYPH = re.compile(f"[{RIGHT_TO_LEFT}]+")
_EXPONENT = re.compile(r"[-+\N{MINUS SIGN}0-9]+")
_RAISED = "⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻⁻"
_SUPERSCRIPTS = str.maketrans("0123456789+-\N{MINUS SIGN}", _RAISED)


class Word(NamedTuple):
    """A word or a part of one, from left to right. Its baseline's start and sizes are in points."""

    text: str
    x: float
    y: float
    size: float
    width: float
    is_value: bool = False  # whether somebody has added it, as a form's value or a comment
    has_space: bool = False  # whether a space was drawn after it
    number: int = 0  # in the order of drawing

    def is_covered_by(self, later: "Word") -> bool:
        """Whether a word further right begins within this one. Accents and values belong there."""
        is_exempt = any(w.is_value or len(w.text.strip("_.")) < 2 for w in (self, later))
        return not is_exempt and self.end - later.x > min(self.size, later.size) / 3

    @property
    def end(self) -> float:
        return self.x + self.width


class _WordAssembler(LayoutTextAssembler):
    """Shows each word by itself, so that pypdf works out where it is."""

    def show_text(self, *, run: TextRun | None) -> None:
        if run is None:
            return
        names = "character_spacing", "word_spacing", "horizontal_scaling"
        spacing = {name: getattr(self.state, name) for name in names}
        texts = run.codes if run.is_text else run.font.get_unicode_characters(run.codes)
        font = re.sub(r"#20|\W|_", "", run.font.name).lower()
        symbols = next((table for name, table in SYMBOLS.items() if name in font), {})
        # A line to write on, and a printed box, are words of their own.
        pairs = zip(run.codes, (text.translate(symbols) for text in texts), strict=True)
        for _, group in groupby(pairs, lambda pair: pair[1].isspace() or _APART.get(pair[1])):
            codes, glyphs = zip(*group, strict=True)
            advance = run.font.get_advance("".join(codes), font_size=run.font_size, **spacing)
            # The letters of a ligature come in the order of reading.
            text = "".join(g[::-1] if _RIGHT_TO_LEFT_GLYPH.fullmatch(g) else g for g in glyphs)
            super().show_text(run=replace(run, codes=text, is_text=True, advance=advance))

    def create_form_assembler(self, *, xform: StreamObject) -> LayoutTextAssembler:
        assembler = super().create_form_assembler(xform=xform)
        assembler.__class__ = _WordAssembler  # pypdf would take its own class for embedded pages.
        return assembler


def read_words(page: PageObject) -> tuple[list[Word], str]:
    """Return the upright words in the order of drawing, and the text in other directions."""
    assembler = _WordAssembler(form_matrix=list(Transformation().rotate(-page.rotation).ctm))
    context = TextExtractionContext(page.pdf)
    with get_font_cache(page.pdf) as context.font_cache:
        interpret_content(page, assembler, context, "/Contents")
    words: list[Word] = []
    for shown in assembler.tj_ops:
        if shown.text.isspace() and words:
            words[-1] = words[-1]._replace(has_space=True)
        elif shown.text.strip() and not shown.rotated:
            place = shown.tx, shown.ty, abs(shown.font_height), shown.displaced_tx - shown.tx
            _append(words, Word(shown.text, *place, number=len(words)))
    has_rotated = any(shown.rotated for shown in assembler.tj_ops)
    others = [angle for angle in (0, 90, 180, 270) if angle != page.rotation % 360]
    return words, page.extract_text(orientations=tuple(others)) if has_rotated else ""


def _append(words: list[Word], word: Word) -> None:
    """Add a word, with what it means beside the one that was drawn before it."""
    last = words[-1] if words else word
    if words and all(unicodedata.category(character) == "Mn" for character in word.text):
        words[-1] = last._replace(text=last.text + word.text)  # An accent lies above its letter.
        return
    is_raised = word.size < 0.9 * last.size and 0.15 < (word.y - last.y) / last.size < 0.8
    # Some programs draw each digit by itself.
    is_sequel = word.y == last.y and last.text[-1] in _RAISED and word.x - last.end < word.size / 8
    if (is_raised or is_sequel) and _EXPONENT.fullmatch(word.text):
        word = word._replace(text=word.text.translate(_SUPERSCRIPTS))  # Or 10⁶ would read 106.
    words.append(word)
