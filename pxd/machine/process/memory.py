"""Measures the memory of this process, and returns to the system what it no longer needs.

glibc's malloc keeps freed blocks in its heap for reuse. Blocks that it got
with mmap go back to the system at once. Most of this module does nothing with another C library.
"""

import ctypes
import gc
import mmap
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

_LIBC = ctypes.CDLL(None)
_IS_GLIBC = hasattr(_LIBC, "malloc_trim")
# Options of mallopt, from malloc.h.
_M_TRIM_THRESHOLD = -1  # Shrink the heap once this many bytes at its top are free; -1 for never.
_M_MMAP_THRESHOLD = -3  # Use mmap for blocks of at least this many bytes.
_M_MMAP_MAX = -4  # Use mmap for at most this many blocks.
_STEADY_STATE_OPTIONS = {
    _M_TRIM_THRESHOLD: 64 << 20,
    _M_MMAP_THRESHOLD: 32 << 20,
    _M_MMAP_MAX: 1 << 16,
}
"""The options that glibc converges on by itself in a process that frees large blocks."""

_UNCHANGED_LIBRARY = re.compile(
    rb"^(\w+)-(\w+) r-[-x]p .*\.so[.\d]*\n"  # 7f10a000-7f10c000 r-xp ... /usr/lib/libm.so.6
    rb"(?:[A-Z].*\n)*?Anonymous: +0 kB\n"
    rb"(?:[A-Z].*\n)*?Swap: +0 kB$",
    re.MULTILINE,
)
"""Matches a read-only mapping of a library in smaps, and captures its start and end address. With
no anonymous or swapped pages it equals the file, so dropping its pages loses nothing."""
_OWN_SHARE = re.compile(rb"^Pss_Anon: +(\d+) kB$", re.MULTILINE)
MAX_WALKED_BYTES = 512 << 20
"""Linux finds a process's share of its pages by visiting all of them, so large ones are spared."""


def resident_bytes() -> int:
    """Return the bytes that this process has in memory; on Linux without mapped files."""
    info = psutil.Process().memory_info()
    return int(info.rss - getattr(info, "shared", 0))


def measure_family_bytes() -> int:
    """Return the `resident_bytes` of this process and its descendants together.

    Small processes count their share of the pages that forks have in common.
    """
    this_process = psutil.Process()
    total = 0
    for process in (this_process, *this_process.children(recursive=True)):
        with suppress(psutil.Error, OSError):  # It may have just ended.
            rollup = Path(f"/proc/{process.pid}/smaps_rollup")
            info = process.memory_info()
            is_walked = info.rss <= MAX_WALKED_BYTES and rollup.exists()
            share = _OWN_SHARE.search(rollup.read_bytes()) if is_walked else None
            total += int(share[1]) << 10 if share else info.rss - getattr(info, "shared", 0)
    return total


def trim() -> None:
    """Give freed memory back to the system. glibc would otherwise keep it."""
    if _IS_GLIBC:
        _LIBC.malloc_trim(0)


def release() -> None:
    """Collect garbage, `trim`, and drop the resident pages of shared libraries.

    Most of those pages were only needed to start or to load: 130 MiB of PyTorch and LLVM. The
    others come back from the page cache.
    """
    gc.collect()
    trim()
    with suppress(OSError):  # Linux only
        for start_hex, end_hex in _UNCHANGED_LIBRARY.findall(Path("/proc/self/smaps").read_bytes()):
            start = int(start_hex, 16)
            size = int(end_hex, 16) - start
            _LIBC.madvise(ctypes.c_void_p(start), ctypes.c_size_t(size), mmap.MADV_DONTNEED)


@contextmanager
def free_large_blocks_eagerly() -> Iterator[None]:
    """Make glibc release large blocks as soon as they are freed, within a `with` block.

    Converting weights would otherwise fragment the heap by up to half their size. This is not the
    default, because steps are faster when they reuse heap memory.
    """
    with _malloc_options({_M_MMAP_THRESHOLD: 128 << 10}):
        yield


def measure_peak_bytes(run: Callable[[], None]) -> int:
    """Call `run` and return its peak temporary memory, with fragmentation; 0 without glibc."""
    trim()
    # With these options glibc releases nothing, so the final size is the peak.
    with _malloc_options({_M_MMAP_MAX: 0, _M_TRIM_THRESHOLD: -1}):
        run()
        peak = resident_bytes()
    trim()
    return max(0, peak - resident_bytes()) if _IS_GLIBC else 0


@contextmanager
def _malloc_options(options: Mapping[int, int]) -> Iterator[None]:
    """Set `options` within a `with` block, and `_STEADY_STATE_OPTIONS` after it: glibc cannot
    report old values."""
    _set_malloc_options(options)
    try:
        yield
    finally:
        _set_malloc_options(_STEADY_STATE_OPTIONS)


def _set_malloc_options(options: Mapping[int, int]) -> None:
    if not _IS_GLIBC:
        return
    for option, value in options.items():
        _LIBC.mallopt(option, value)
