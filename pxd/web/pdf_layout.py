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
MAX_JUMPS = 300  # Each takes a pass over the page's words.
MIN_PROSE_WORDS = 4
MIN_ARTICLE_LINES = 20
# All of these are multiples of the font's size.
_ROW_HEIGHT = 0.6
_WORD_GAP = 0.12
_CELL_GAP = 0.9
_CHARACTER_WIDTH = 0.45
_MIN_COLUMN_HEIGHT = 2
_MAX_INDENT = 3

# Chinese and Japanese have no spaces, so every four letters there count as a word.
_WORD = re.compile(r"[\u2e80-\u9fff]{4}|[^\W\d\u2e80-\u9fff]{2,}")
_BACKWARD = f"[{RIGHT_TO_LEFT}]"
_FORWARD = rf"[^\W\d_{RIGHT_TO_LEFT}]"
_BACKWARD_RUN = re.compile(rf"{_BACKWARD}(?:(?:[\W\d_]|{_BACKWARD})*{_BACKWARD})?")
_NUMBER = r"\d+(?:[-.,:/\u066b\u066c]\d+)*%?"
_FORWARD_RUN = re.compile(rf"\d*{_FORWARD}(?:[^{RIGHT_TO_LEFT}]*[^\W{RIGHT_TO_LEFT}])?|{_NUMBER}")


def lay_out(words: Sequence[Word], added: Sequence[Word]) -> list[str]:
    """Return a page's lines. `words` are in the order of drawing, and `added` in any."""
    blocks = _split_into_blocks(words)
    samples = [(word, block) for block in blocks for word in block[:: len(words) // 200 + 1]]
    for word in added:
        distances = [abs(other.x - word.x) + abs(other.y - word.y) for other, _ in samples]
        (samples[distances.index(min(distances))][1] if samples else blocks[0]).append(word)
    everything = [*words, *added]
    step = _CHARACTER_WIDTH * (median([word.size for word in everything] or [0]) or 1)
    lines = []
    for block in filter(None, blocks):
        is_backward = _is_backward("".join(word.text for word in block))
        margin = min(-word.end if is_backward else word.x for word in everything)
        rows = [_join_cells(row) for row in _group_rows(block)]
        text = "\n".join(_align(row, margin, step, is_backward=is_backward) for row in rows)
        lines += (text if max(map(len, rows)) > 1 else textwrap.dedent(text)).split("\n")
    return lines


def _split_into_blocks(words: Sequence[Word]) -> list[list[Word]]:
    """Cut the page before and after each column that continues another."""
    pairs = enumerate(pairwise(words), 1)
    jumps = [n for n, (last, word) in pairs if word.y - last.y > _MIN_COLUMN_HEIGHT * word.size]
    blocks: list[list[Word]] = []
    start = 0
    for jump in jumps[:MAX_JUMPS]:
        if jump > start and (length := _measure_next_column(words[start:jump], words[jump:])):
            blocks += [list(words[start:jump]), *_split_into_blocks(words[jump : jump + length])]
            start = jump + length
    return [*blocks, list(words[start:])]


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
    is_tall = max(len(rows), len(beside)) >= MIN_ARTICLE_LINES
    # A short column is an article's only if it begins in the middle of a sentence.
    first = next((word.text for word in column if _WORD.match(word.text)), "")
    is_continued = rows[-1][-1].text[-1] not in ".!?:。" and not first[:1].isupper()
    if not (_is_prose(rows) and _is_prose(beside) and (is_tall or is_continued)):
        return 0
    gutter = min(map(gap, column))
    # A cell may begin far below its heading, so go by the top of both columns.
    top = max(word.y for word in [after[0], *takewhile(lambda w: gap(w) < gutter, before[::-1])])
    # In a table, other cells stand in this column or before it, but were drawn with other rows.
    # Near an article's edge, there may be a page's header or the names of authors.
    for row in _group_rows([*before, *after[len(column) :]]):
        is_near = not is_tall or rows[-1][0].y < row[0].y < top + _MAX_INDENT * size
        low, high = (min(gutter, _MAX_INDENT * size), (end - start) / 2) if is_near else (gutter, 0)
        if any(low - size / 2 < gap(cell) < gutter + high + size / 2 for cell in _join_cells(row)):
            return 0
    return len(column) if gutter < end - start else 0


def _is_prose(rows: Sequence[Sequence[Word]]) -> bool:
    counts = [max(len(_WORD.findall(cell.text)) for cell in _join_cells(row)) for row in rows]
    return 3 * sum(count >= MIN_PROSE_WORDS for count in counts) >= len(rows) > 0


def _group_rows(words: Sequence[Word]) -> Iterator[list[Word]]:
    """Yield the rows from top to bottom, each from left to right."""
    rows: list[list[Word]] = []
    for word in sorted(words, key=lambda word: -word.y):
        # A row's highest word may be an exponent, so its middle one gives the baseline.
        middle = rows[-1][len(rows[-1]) // 2] if rows else None
        if not middle or middle.y - word.y > _ROW_HEIGHT * min(word.size, 2 * middle.size):
            rows.append([])
        rows[-1].append(word)
    for row in rows:
        row.sort(key=lambda word: word.x)
        # A watermark, or a cell that is drawn over another's overflow, gets a line of its own.
        pairs = (pair for pair in pairwise(row) if pair[0].is_covered_by(pair[1]))
        above = {max(pair, key=lambda word: (word.size, word.number)): pair for pair in pairs}
        yield [word for word in row if word not in above]
        # Some programs make a word bold by drawing it again.
        if others := [word for word, (one, other) in above.items() if one.text != other.text]:
            yield others


def _join_cells(row: Sequence[Word]) -> list[Word]:
    """Join the words of a row that are close together."""
    gaps = [(word.x - last.end) / (word.size or 1) for last, word in pairwise(row)]
    # Justified prose may have gaps as wide as a table's, but they are equal, and have spaces.
    spaces = [gap for gap in gaps if gap > _WORD_GAP] or [0]
    is_even = len(spaces) > 1 and max(spaces) < min(_MAX_INDENT, min(spaces) + _WORD_GAP)
    cells = [row[0]]
    for (last, word), gap in zip(pairwise(row), gaps, strict=True):
        if gap > _CELL_GAP and not (is_even and last.has_space):
            cells.append(word)
            continue
        space = " " if gap > _WORD_GAP else ""
        if word.is_value or last.is_value:
            space = "  " if gap > _CELL_GAP / 2 else " "  # A box belongs to the nearer label.
        cell = cells.pop()
        cells.append(cell._replace(text=cell.text + space + word.text, width=word.end - cell.x))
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
    are_turned = re.match(r"[^(\[]*[)\]]", text)
    return text.translate(str.maketrans("()[]", ")(][")) if are_turned else text
