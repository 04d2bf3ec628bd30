"""Reads tensors of mapped files without keeping their pages, which count as a process's memory."""

import mmap
from pathlib import Path
from typing import Any

import numpy as np
from numpy.lib.array_utils import byte_bounds

from pxd.models.formats.dtypes import NUMPY_DTYPES
from pxd.models.formats.safetensors import data_offset, read_header

_FAULT_AROUND_BYTES = 2 << 20
"""The kernel maps up to this many bytes around a page that is read."""


def map_tensors(path: Path) -> dict[str, np.ndarray]:
    """Map the tensors of a safetensors file that have one of `NUMPY_DTYPES`. No data is read."""
    header = read_header(path)
    data = np.asarray(np.memmap(path, np.uint8, "r"))
    tensors = data[data_offset(header, data.size) :]
    return {
        name: tensors[slice(*info.data_offsets)].view(NUMPY_DTYPES[info.dtype]).reshape(info.shape)
        for name, info in header.items()
        if info.dtype in NUMPY_DTYPES
    }


def read_mapped(array: np.ndarray, rows: Any = slice(None)) -> np.ndarray:
    """Copy `rows` of an array of any shape: a slice, or integers ``(rows,)``. If it is a view of
    a mapped file, unmap the pages that were read."""
    # Contiguous ("C") and owning its data ("O"). Unlike `copy`, this never copies twice.
    copy: np.ndarray = np.require(array[rows], requirements=["C", "O"])
    # Follow the chain of views to the object that owns the memory.
    mapping: Any = array
    while isinstance(mapping, np.ndarray):
        mapping = mapping.base
    if isinstance(mapping, mmap.mmap) and copy.size:
        span = rows if isinstance(rows, slice) else slice(rows.min(), rows.max() + 1)
        # Turn the addresses that were read into offsets in the mapping, and add a margin.
        origin = byte_bounds(np.frombuffer(mapping, np.uint8))[0]
        low, high = (address - origin for address in byte_bounds(array[span]))
        start = max(0, low - _FAULT_AROUND_BYTES) // _FAULT_AROUND_BYTES * _FAULT_AROUND_BYTES
        mapping.madvise(mmap.MADV_DONTNEED, start, high + _FAULT_AROUND_BYTES - start)
    return copy
