"""Has Linux provide the pages of weights and KV caches on the host at once.

A load writes all weights and clears the whole KV cache, on one core. Most of that time would go
to page faults, one for each 4 KiB. Compute buffers are left alone: most steps use little of them.
"""

import ctypes
import mmap
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from ctypes import CFUNCTYPE, c_size_t, c_uint8, c_void_p

from pxd.backends.llama_cpp.library import abort_on_error, count_cores, ggml
from pxd.backends.llama_cpp.structs import BackendBuffer, BackendBufferType

PIECE_BYTES = 16 << 20
MAX_THREADS = 8
_MADV_POPULATE_WRITE = 23  # from linux/mman.h

_Allocate = CFUNCTYPE(c_void_p, c_void_p, c_size_t)
_Clear = CFUNCTYPE(None, c_void_p, c_uint8)
_libc = ctypes.CDLL(None)
_cpu_type = BackendBufferType.from_address(ggml.ggml_backend_cpu_buffer_type())
_allocate_lazily = _Allocate(_cpu_type.alloc_buffer)
_sample = _allocate_lazily(ctypes.addressof(_cpu_type), 1)
_clear_lazily = _Clear(BackendBuffer.from_address(_sample).clear)
ggml.ggml_backend_buffer_free(_sample)
_is_loading_weights = False


def prefault(address: int, size: int, fill: int | None = None) -> None:
    """Make a range of this process's memory resident, and set its bytes to `fill` if given."""
    end = address + size

    def populate(page: int) -> None:
        piece_end = min(page + PIECE_BYTES, end)
        # Linux before 5.14 refuses this, and then provides each page at its first use.
        _libc.madvise(c_void_p(page), c_size_t(piece_end - page), _MADV_POPULATE_WRITE)
        if fill is not None:
            start = max(page, address)
            ctypes.memset(start, fill, piece_end - start)

    with ThreadPoolExecutor(min(count_cores(), MAX_THREADS), "prefault") as threads:
        list(threads.map(populate, range(address - address % mmap.PAGESIZE, end, PIECE_BYTES)))


def _prefault_buffer(buffer: int, fill: int | None = None) -> bool:
    """Return False if no thread can be started."""
    size = BackendBuffer.from_address(buffer).size
    try:
        prefault(ggml.ggml_backend_buffer_get_base(buffer), size, fill)
    except RuntimeError:
        return False
    return True


@_Clear  # type: ignore[untyped-decorator]
@abort_on_error()
def _clear_first(buffer: int, value: int) -> None:
    BackendBuffer.from_address(buffer).clear = ctypes.cast(_clear_lazily, c_void_p)
    if not _prefault_buffer(buffer, fill=value):
        _clear_lazily(buffer, value)


@_Allocate  # type: ignore[untyped-decorator]
@abort_on_error()
def _allocate(buffer_type: int, size: int) -> int | None:
    buffer: int | None = _allocate_lazily(buffer_type, size)
    if buffer and size >= PIECE_BYTES:
        if _is_loading_weights:
            _prefault_buffer(buffer)
        else:
            BackendBuffer.from_address(buffer).clear = ctypes.cast(_clear_first, c_void_p)
    return buffer


@contextmanager
def prefaulting_weights() -> Iterator[None]:
    """Prefault the buffers that ggml allocates within a block, and later those that it clears."""
    global _is_loading_weights
    if sys.platform == "linux":
        _cpu_type.alloc_buffer = ctypes.cast(_allocate, c_void_p)
    _is_loading_weights = True
    try:
        yield
    finally:
        _is_loading_weights = False
