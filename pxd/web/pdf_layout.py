"""Writes a PDF page's words as lines, in the order of their positions.

The order of drawing is no guide, since a tick in another font may be drawn after its whole line. It
only tells an article's columns, which are drawn one after the other, from those of a table.
"""

import re
import textwrap
from collections.abc import Iterator, Sequence
from itertools import pairwise, takewhile
from statistics import median

from pxd.web.pdf_words import RIGHT_TO_LEFT, Word

MAX_COLUMN = 400
MIN_PROSE_WORDS = 4
# All of these are multiples of the font's size.
_ROW_HEIGHT = 0.6
_WORD_GAP = 0.12
_CELL_GAP = 0.9
_CHARACTER_WIDTH = 0.45
_MIN_COLUMN_HEIGHT = 3.5
_MAX_INDENT = 3

# Chinese and Japanese have no spaces, so every four letters there count as a word.
_WORD = re.compile(r"[\u2e80-\u9fff]{4}|[^\W\d\u2e80-\u9fff]{2,}")
_BACKWARD = f"[{RIGHT_TO_LEFT}]"
_FORWARD = rf"[^\W\d_{RIGHT_TO_LEFT}]"
_BACKWARD_RUN = re.compile(rf"{_BACKWARD}(?:(?:[\W\d_]|{_BACKWARD})*{_BACKWARD})?")
_FORWARD_RUN = re.compile(
    rf"\d*{_FORWARD}(?:[^{RIGHT_TO_LEFT}]*[^\W{RIGHT_TO_LEFT}])?|\d+(?:[-.,:/\u066b\u066c]\d+)*%?"
)
_MIRRORED = str.maketrans("()[]", ")(][")


def lay_out(words: Sequence[Word], added: Sequence[Word]) -> list[str]:
    """Return a page's lines. `words` are in the order of drawing, and `added` in any."""
    blocks = _split_into_blocks(words)
    for word in added:
        nearest = min(words, key=lambda w: abs(w.x - word.x) + abs(w.y - word.y), default=None)
        next((block for block in blocks if nearest in block), blocks[0]).append(word)
    everything = [*words, *added]
    step = _CHARACTER_WIDTH * (median([word.size for word in everything] or [0]) or 1)
    lines = []
    for block in filter(None, blocks):
        is_backward = _is_backward("".join(word.text for word in block))
        margin = min(-word.end if is_backward else word.x for word in everything)
        rows = [_join_cells(row) for row in _group_rows(block)]
        text = "\n".join(_align(row, margin, step, is_backward=is_backward) for row in rows)
        is_table = any(len(row) > 1 for row in rows)
        lines += (text if is_table else textwrap.dedent(text)).split("\n")
    return lines


def _split_into_blocks(words: Sequence[Word]) -> list[list[Word]]:
    """Cut the page before and after each column that continues another."""
    jumps = [
        index
        for index, (last, word) in enumerate(pairwise(words), 1)
        if word.y - last.y > _MIN_COLUMN_HEIGHT * min(last.size, word.size)
    ]
    cuts = [0]
    for start, jump, end in zip([0, *jumps], jumps, [*jumps[1:], len(words)], strict=False):
        if length := _measure_next_column(words[start:jump], words[jump:end]):
            cuts += [jump, jump + length]
    return [list(words[start:end]) for start, end in pairwise([*cuts, len(words)])]


def _measure_next_column(before: Sequence[Word], after: Sequence[Word]) -> int:
    """Count the first words of `after` that are a column of prose beside the end of `before`."""
    size = after[0].size
    rows = list(_group_rows([word for word in before if word.y < after[0].y + size]))
    start = median(row[0].x for row in rows)
    end = median(row[-1].end for row in rows)

    def gap(word: Word) -> float:
        return word.x - end if after[0].x > end else start - word.end

    column = list(takewhile(lambda word: gap(word) > 0, after))
    beside = list(_group_rows([word for word in column if word.y > rows[-1][0].y - size]))
    if not (_is_prose(rows) and _is_prose(beside)):
        return 0
    # In a table, other cells would stand between the two.
    gaps = [min(map(gap, row)) for row in beside]
    between = [gap(cell) for row in rows for cell in _join_cells(row)]
    return len(column) if max(median(gaps) - min(gaps), *between) < _MAX_INDENT * size else 0


def _is_prose(rows: Sequence[Sequence[Word]]) -> bool:
    counts = [max(len(_WORD.findall(cell.text)) for cell in _join_cells(row)) for row in rows]
    return 3 * sum(count >= MIN_PROSE_WORDS for count in counts) >= len(rows) > 0


def _group_rows(words: Sequence[Word]) -> Iterator[list[Word]]:
    """Yield the rows from top to bottom, each from left to right."""
    rows: list[list[Word]] = []
    for word in sorted(words, key=lambda word: -word.y):
        # A row's highest word may be an exponent, so its middle one gives the baseline.
        if not rows or rows[-1][len(rows[-1]) // 2].y - word.y > _ROW_HEIGHT * word.size:
            rows.append([])
        rows[-1].append(word)
    return (sorted(row, key=lambda word: word.x) for row in rows)


def _join_cells(row: Sequence[Word]) -> list[Word]:
    """Join the words of a row that are close together."""
    gaps = [(word.x - last.end) / (word.size or 1) for last, word in pairwise(row)]
    # Justified prose may have gaps as wide as a table's, but they are all equal.
    spaces = [gap for gap in gaps if gap > _WORD_GAP] or [0]
    is_justified = max(spaces) < min(_MAX_INDENT, min(spaces) + _WORD_GAP)
    is_justified &= len(spaces) > 2 and sum(word.text.isalpha() for word in row) > len(row) / 2
    cells = [row[0]]
    for (last, word), gap in zip(pairwise(row), gaps, strict=True):
        if gap > _CELL_GAP and not is_justified:
            cells.append(word)
            continue
        if word.text == last.text and word.x - last.x < word.width / 4:
            continue  # Some programs make a word bold by drawing it again.
        space = " " if gap > _WORD_GAP else ""
        if word.is_value or last.is_value:
            space = "  " if gap > _CELL_GAP / 2 else " "  # A box belongs to the nearer label.
        cell = cells[-1]
        cells[-1] = cell._replace(text=cell.text + space + word.text, width=word.end - cell.x)
    return cells


def _align(cells: Sequence[Word], margin: float, step: float, *, is_backward: bool) -> str:
    """Write each cell in the column of its position. Arabic and Hebrew pages are mirrored."""
    line = ""
    for cell in cells[::-1] if is_backward else cells:
        x = -cell.end if is_backward else cell.x
        column = min(round((x - margin) / step), MAX_COLUMN)
        line += " " * max(3 if line else 0, column - len(line)) + reorder(cell.text, is_backward)
    return line


def _is_backward(text: str) -> bool:
    return len(re.findall(_BACKWARD, text)) > len(re.findall(_FORWARD, text))


def reorder(text: str, is_page_backward: bool = False) -> str:
    """Turn the order of printing into that of reading, or the other way round."""
    if _is_backward(text) or (is_page_backward and re.search(_BACKWARD, text)):
        return _reverse(text)
    return _BACKWARD_RUN.sub(lambda run: _reverse(run[0]), text)


def _reverse(text: str) -> str:
    """Reverse text that runs from right to left, but not its numbers and Latin words."""
    text = _FORWARD_RUN.sub(lambda run: run[0][::-1], text)[::-1]
    # Some programs name a bracket by its look, and others by its meaning.
    return text.translate(_MIRRORED) if re.match(r"[^(\[]*[)\]]", text) else text
