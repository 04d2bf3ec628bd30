"""Has Linux provide all pages of ggml's large buffers on the host at once.

A load writes all weights and clears the whole KV cache, on one core. Most of that time would go
to page faults, one for each 4 KiB.
"""

import ctypes
import mmap
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from ctypes import CFUNCTYPE, c_size_t, c_void_p

from pxd.executors.llama_cpp.library import abort_on_error, count_cores, ggml
from pxd.executors.llama_cpp.structs import BackendBufferType

PIECE_BYTES = 16 << 20
MAX_THREADS = 8
_MADV_POPULATE_WRITE = 23  # from linux/mman.h

_Allocate = CFUNCTYPE(c_void_p, c_void_p, c_size_t)
_libc = ctypes.CDLL(None)
_cpu_type = BackendBufferType.from_address(ggml.ggml_backend_cpu_buffer_type())
_allocate_lazily = _Allocate(_cpu_type.alloc_buffer)


def prefault(address: int, size: int) -> None:
    """Make a range of this process's memory resident, without changing it."""
    end = address + size

    def populate(start: int) -> None:
        # Linux before 5.14 refuses this, and then provides each page at its first use.
        length = c_size_t(min(PIECE_BYTES, end - start))
        _libc.madvise(c_void_p(start), length, _MADV_POPULATE_WRITE)

    with ThreadPoolExecutor(min(count_cores(), MAX_THREADS), "prefault") as threads:
        list(threads.map(populate, range(address - address % mmap.PAGESIZE, end, PIECE_BYTES)))


@_Allocate  # type: ignore[untyped-decorator]
@abort_on_error()
def _allocate(buffer_type: int, size: int) -> int | None:
    buffer: int | None = _allocate_lazily(buffer_type, size)
    if buffer and size >= PIECE_BYTES:
        with suppress(RuntimeError):  # No thread can be started, so pages come one by one.
            prefault(ggml.ggml_backend_buffer_get_base(buffer), size)
    return buffer


def prefault_buffers() -> None:
    """Apply `prefault` to all buffers that ggml allocates on the host from now on."""
    if sys.platform == "linux":
        _cpu_type.alloc_buffer = ctypes.cast(_allocate, c_void_p)
