"""Sets of chunks. Chunk n of a file is its bytes from n * `CHUNK_BYTES` on, whatever its format.

A *mask* is a set of one file's chunks, as the bits of an integer: 100 GB take 50 kB.
"""

import re
from collections.abc import Iterable, Iterator, Mapping

from pxd.units import cdiv

CHUNK_BYTES = 256 << 10


def mask_of(numbers: range) -> int:
    return ((1 << len(numbers)) - 1) << numbers.start


def mask_of_bytes(begin: int, end: int) -> int:
    """Return the chunks that overlap the bytes [begin, end)."""
    return mask_of(range(begin // CHUNK_BYTES, cdiv(end, CHUNK_BYTES)))


def runs_of(mask: int) -> Iterator[range]:
    """Yield the set bits as ascending ranges: 0b1000_1110 gives range(1, 4) and range(7, 8)."""
    return (range(*run.span()) for run in re.finditer("1+", f"{mask:b}"[::-1]))


def scale_ranges(ranges: Iterable[tuple[int, int]], old_layers: int, new_layers: int) -> int:
    """Return the mask of the layers that succeed `ranges` in a revision of another depth."""
    mask = 0
    for start, end in ranges:
        stop = min(end, old_layers) * new_layers // old_layers
        mask |= mask_of(range(min(start * new_layers // old_layers, stop), stop))
    return mask


def split_run(run: range, max_length: int) -> Iterator[range]:
    return (run[index : index + max_length] for index in range(0, len(run), max_length))


class Chunks:
    """An immutable set of chunks of several files. `masks` are by SHA-256, and none is 0."""

    def __init__(self, masks: Mapping[str, int] | None = None) -> None:
        self.masks = {file: mask for file, mask in (masks or {}).items() if mask}

    def __getitem__(self, file: str) -> int:
        return self.masks.get(file, 0)

    def __bool__(self) -> bool:
        return bool(self.masks)

    def __or__(self, other: "Chunks") -> "Chunks":
        return Chunks({file: self[file] | other[file] for file in self.masks | other.masks})

    def __and__(self, other: "Chunks") -> "Chunks":
        return Chunks({file: mask & other[file] for file, mask in self.masks.items()})

    def __sub__(self, other: "Chunks") -> "Chunks":
        return Chunks({file: mask & ~other[file] for file, mask in self.masks.items()})

    def __le__(self, other: "Chunks") -> bool:
        return not self - other

    @property
    def num_bytes(self) -> int:
        """An upper bound, since a file's last chunk may be short."""
        return CHUNK_BYTES * sum(mask.bit_count() for mask in self.masks.values())


def union(sets: Iterable[Chunks]) -> Chunks:
    masks: dict[str, int] = {}
    for chunks in sets:
        for file, mask in chunks.masks.items():
            masks[file] = masks.get(file, 0) | mask
    return Chunks(masks)
