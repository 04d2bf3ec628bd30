"""Saves and loads a stage's sequences without the values of other stages' layers.

llama.cpp's format has the values of all layers, with spans of metadata between them. So it gets a
sparse buffer, in which it touches only the metadata, and pxd copies the stage's values:

    llama.cpp's   [meta][layer 0][meta][layer 1][meta][layer 2]
    layer 1's     [number of spans][their starts and ends][meta][meta][meta][layer 1]
"""

import mmap
from collections.abc import Callable

import numpy as np

from pxd.backends.llama_cpp.absent import TensorCopies, list_copies
from pxd.backends.llama_cpp.library import ggml
from pxd.wire import Buffer


def save_stage_state(
    own_tensors: list[int],
    size: int,
    write: Callable[[Buffer], None],
    allocate: Callable[[int], memoryview],
) -> memoryview:
    """Return a buffer from `allocate` with a stage's part of the `size` bytes of `write`."""
    sparse = memoryview(mmap.mmap(-1, size))
    copies = list_copies(lambda: write(sparse), own_tensors)
    value_starts = (copies.host_addresses - _address_of(sparse)).astype(np.int64)
    value_ends = value_starts + copies.sizes.astype(np.int64)
    spans = np.column_stack([np.append(0, value_ends), np.append(value_starts, size)])
    is_kept = spans[:, 0] < spans[:, 1]
    is_kept[-1] = True  # Its end gives the size.
    spans = spans[is_kept]
    header = np.append(len(spans), spans).tobytes()
    header += b"".join(sparse[start:end] for start, end in spans.tolist())
    own = _select(copies, own_tensors)
    data = allocate(len(header) + int(own.sizes.sum()))
    data[: len(header)] = header
    _copy(ggml.ggml_backend_tensor_get_n, own, data[len(header) :])
    return data


def load_stage_state(own_tensors: list[int], data: Buffer, read: Callable[[Buffer], None]) -> None:
    """Have `read` restore what `save_stage_state` returned. Raises `RuntimeError`."""
    try:
        num_spans = np.frombuffer(data, np.int64, 1)
        spans = np.frombuffer(data, np.int64, 2 * num_spans.item(), num_spans.nbytes).reshape(-1, 2)
        rest = memoryview(data)[num_spans.nbytes + spans.nbytes :]
        sparse = memoryview(mmap.mmap(-1, int(spans.max())))
        for start, end in spans.tolist():
            sparse[start:end] = rest[: end - start]
            rest = rest[end - start :]
    except (ValueError, OverflowError, OSError) as error:
        raise RuntimeError(f"a saved sequence cannot be read: {error}") from error
    copies = list_copies(lambda: read(sparse), own_tensors)
    _copy(ggml.ggml_backend_tensor_set_n, _select(copies, own_tensors), rest)


def _select(copies: TensorCopies, tensors: list[int]) -> TensorCopies:
    is_selected = np.isin(copies.tensors, np.array(tensors, np.uintp))
    return TensorCopies(*(array[is_selected] for array in copies))


def _copy(get_or_set: Callable[..., None], copies: TensorCopies, values: memoryview) -> None:
    """Make the copies, with their values one after another in `values`."""
    if copies.sizes.sum() > len(values):
        raise RuntimeError("a saved sequence is truncated")
    starts = np.cumsum(copies.sizes) - copies.sizes
    arrays = (array.ctypes.data for array in (copies.offsets, copies.sizes, starts))
    get_or_set(copies.tensors.ctypes.data, _address_of(values), *arrays, len(starts))


def _address_of(data: memoryview) -> int:
    return int(np.frombuffer(data, np.uint8).ctypes.data)
