import ctypes
import mmap
import sys

import psutil
import pytest

pytest.importorskip("llama_cpp")

from pxd.executors.llama_cpp.library import ggml
from pxd.executors.llama_cpp.prefault import PIECE_BYTES, prefault, prefault_buffers

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux can do this")


def test_a_large_buffer_is_resident_before_its_first_use():
    prefault_buffers()
    size = 4 * PIECE_BYTES + 5
    before = psutil.Process().memory_info().rss
    buffer = ggml.ggml_backend_buft_alloc_buffer(ggml.ggml_backend_cpu_buffer_type(), size)
    added = psutil.Process().memory_info().rss - before
    ggml.ggml_backend_buffer_free(buffer)
    assert added >= 0.9 * size


def test_an_unaligned_range_keeps_its_bytes_and_its_neighbours():
    memory = mmap.mmap(-1, 2 * PIECE_BYTES, mmap.MAP_PRIVATE)
    memory[:8] = memory[-8:] = b"neighbor"
    prefault(ctypes.addressof(ctypes.c_char.from_buffer(memory)) + 4, len(memory) - 8)
    assert memory[:] == b"neighbor" + bytes(len(memory) - 16) + b"neighbor"
