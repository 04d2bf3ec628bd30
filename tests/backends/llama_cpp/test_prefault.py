import ctypes
import mmap
import subprocess
import sys

import pytest

pytest.importorskip("llama_cpp")

from pxd.backends.llama_cpp.prefault import PIECE_BYTES, prefault

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux can do this")

ALLOCATE = """
from pxd.backends.llama_cpp.library import declare, ggml
from pxd.backends.llama_cpp.prefault import prefaulting_weights
from pxd.machine.process.memory import resident_bytes
from ctypes import c_uint8, c_void_p, string_at

def allocate():
    return ggml.ggml_backend_buft_alloc_buffer(ggml.ggml_backend_cpu_buffer_type(), (64 << 20) + 5)

before = resident_bytes()
with prefaulting_weights():
    allocate()
print(resident_bytes() - before)
other = allocate()
print(resident_bytes() - before)
for value in b"ab":
    declare("ggml_backend_buffer_clear", None, c_void_p, c_uint8)(other, value)
    assert string_at(ggml.ggml_backend_buffer_get_base(other) + (64 << 20), 1)[0] == value
print(resident_bytes() - before)
"""


def test_weights_are_resident_at_once_and_other_buffers_once_they_are_cleared():
    # In this process, malloc might return memory that is resident already.
    output = subprocess.check_output([sys.executable, "-c", ALLOCATE], timeout=120)
    assert [round(int(added) / (64 << 20)) for added in output.split()] == [1, 1, 2]


def test_an_unaligned_range_keeps_its_bytes_and_its_neighbours():
    memory = mmap.mmap(-1, 2 * PIECE_BYTES, mmap.MAP_PRIVATE)
    memory[:8] = memory[-8:] = b"neighbor"
    prefault(ctypes.addressof(ctypes.c_char.from_buffer(memory)) + 4, len(memory) - 8)
    assert memory[:] == b"neighbor" + bytes(len(memory) - 16) + b"neighbor"


def test_a_fill_sets_exactly_its_range():
    memory = mmap.mmap(-1, 2 * PIECE_BYTES, mmap.MAP_PRIVATE)
    prefault(ctypes.addressof(ctypes.c_char.from_buffer(memory)) + 4, len(memory) - 8, fill=7)
    assert memory[:] == bytes(4) + b"\7" * (len(memory) - 8) + bytes(4)
