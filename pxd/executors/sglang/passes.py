"""Divides a step into passes through SGLang's model runner.

SGLang either extends sequences by several positions and computes only the last one's logits, or
decodes one position of each. So positions that only fill caches are extended, and all that draw are
decoded: after a prompt, among guesses or alone, their logits come from the same kernels.

One request may have several positions in a decoding pass. Every layer writes keys and values before
any position attends, and each position attends only up to itself.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
import numpy as np
from numpy.typing import NDArray

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.wire import Row

MAX_ENTRIES = 128
"""The most entries in a pass. Each takes a row of SGLang's slot table, as wide as the context."""

Numbers = NDArray[np.int64]


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """Positions [position, position + count) of a request whose blocks are `table`."""

    position: int
    count: int
    table: tuple[int, ...]


class Pass(msgspec.Struct, frozen=True, array_like=True):
    """One run of the model. `places` are its positions' indices in the step's tensor, in order."""

    decodes: bool
    entries: tuple[Entry, ...]
    places: tuple[int, ...]


def passes_of(
    rows: Sequence[Row], tables: Sequence[Sequence[int]], most: int = MAX_ENTRIES
) -> list[Pass]:
    """Divide a step into passes of at most `most` entries, to be run in this order. `tables` has
    the blocks of each row."""
    fills: dict[int, tuple[Entry, list[int]]] = {}
    decodes: list[tuple[Entry, list[int]]] = []
    begin = 0
    for row, table in zip(rows, tables, strict=True):
        blocks, filled, end = tuple(table), row.count - row.num_samples, begin + row.count
        if filled:
            places = list(range(begin, begin + filled))
            # A request's rows follow each other.
            if row.request in fills:
                entry, before = fills[row.request]
                entry = Entry(entry.position, entry.count + filled, blocks)
                fills[row.request] = entry, [*before, *places]
            else:
                fills[row.request] = Entry(row.position, filled, blocks), places
        for place in range(begin + filled, end):
            decodes.append((Entry(row.position + place - begin, 1, blocks), [place]))
        begin = end
    return [*_packed(list(fills.values()), False, most), *_packed(decodes, True, most)]


def _packed(parts: Sequence[tuple[Entry, list[int]]], decodes: bool, most: int) -> list[Pass]:
    passes = []
    for first in range(0, len(parts), most):
        some = parts[first : first + most]
        entries = tuple(entry for entry, _ in some)
        places = tuple(place for _, those in some for place in those)
        passes.append(Pass(decodes, entries, places))
    return passes


@dataclass(frozen=True)
class Layout:
    """Where a pass's entries begin and end, and which KV slots they use.

    SGLang keeps its first page for padding, so block b is page b + 1. `tables` ``(entries, pages)``
    has the pages of each entry up to its last position, then zeros. `slots` has the slot of each
    computed position.
    """

    begins: Numbers
    counts: Numbers
    ends: Numbers
    tables: Numbers
    slots: Numbers


def layout_of(entries: Sequence[Entry]) -> Layout:
    begins = np.array([entry.position for entry in entries], np.int64)
    counts = np.array([entry.count for entry in entries], np.int64)
    ends = begins + counts
    pages = -(-ends // BLOCK_TOKENS)
    tables = np.zeros((len(entries), int(pages.max())), np.int64)
    for row, (entry, count) in enumerate(zip(entries, pages.tolist(), strict=True)):
        tables[row, :count] = entry.table[:count]
        tables[row, :count] += 1
    positions = np.concatenate([np.arange(b, e) for b, e in zip(begins, ends, strict=True)])
    owners = np.repeat(np.arange(len(entries)), counts)
    slots = tables[owners, positions // BLOCK_TOKENS] * BLOCK_TOKENS + positions % BLOCK_TOKENS
    return Layout(begins, counts, ends, tables, slots)
