"""Lets llama.cpp believe in the weights and caches of other stages, which take no memory here.

Such an *absent* tensor lies in a buffer that ignores reads and writes. No graph computes with it,
as `graph_cut.py` drops the nodes that would.
"""

import ctypes
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ctypes import CFUNCTYPE, c_int, c_size_t, c_void_p
from typing import Any, NamedTuple

import numpy as np

from pxd.backends.llama_cpp.graph import Addresses, read_words
from pxd.backends.llama_cpp.library import abort_on_error, device_buffer_type, ggml
from pxd.backends.llama_cpp.structs import BackendBuffer, BackendBufferType, GgmlTensor, tensor_at

NOWHERE = 1 << 53
"""An address that is never mapped, so that computing with an absent tensor ends the process.
A higher one might be, as Arm ignores an address's top byte."""
allocation_lock = threading.Lock()
"""Other threads hold this to load weights, which `allocating_only` would take for caches."""


class TensorCopies(NamedTuple):
    """Copies between tensors and the host's memory. Each array has an entry for each copy."""

    tensors: Addresses
    host_addresses: Addresses
    offsets: Addresses  # in the tensor, in bytes
    sizes: Addresses  # in bytes


_recorded: list[TensorCopies] = []


def _c_function(function: Callable[..., object], result: Any, *arguments: Any) -> c_void_p:
    """Return a C pointer to `function`, which is valid as long as the returned object lives."""
    return ctypes.cast(CFUNCTYPE(result, *arguments)(abort_on_error()(function)), c_void_p)


def _hide_from_loader(_buffer: int, address: int) -> int:
    """Rename a weight, as llama.cpp does not read one whose name the file lacks."""
    tensor = tensor_at(address)
    if b"." in tensor.name:  # The names of caches have no dot.
        tensor.name = tensor.name[: GgmlTensor.name.size - 2] + b"~"
    return 0  # GGML_STATUS_SUCCESS


def _record_copies(_buffer: int, *arguments: int) -> None:
    *arrays, count = arguments
    _recorded.append(TensorCopies(*(read_words(array, count) for array in arrays)))


_IGNORE = _c_function(lambda: True, ctypes.c_bool)  # For a copy, true means that it is done.
_HIDE_FROM_LOADER = _c_function(_hide_from_loader, c_int, c_void_p, c_void_p)
_RECORD_COPIES = _c_function(_record_copies, None, *[c_void_p] * 5, c_size_t)


def _new_buffer(buffer_type: int, size: int) -> int:
    address: int = ggml.ggml_backend_cpu_buffer_from_ptr(NOWHERE, size)
    buffer = BackendBuffer.from_address(address)
    buffer.buft = buffer_type
    buffer.init_tensor = _HIDE_FROM_LOADER
    buffer.set_tensor = buffer.get_tensor = buffer.memset_tensor = buffer.clear = _IGNORE
    buffer.cpy_tensor = buffer.cpy_tensor_n = _IGNORE
    buffer.set_tensor_n = buffer.get_tensor_n = _RECORD_COPIES
    return address


# llama.cpp tells buffer types apart by name. With the CPU's, real weights would be absent too.
_NAME = ctypes.create_string_buffer(b"absent")
_GET_NAME = _c_function(lambda: ctypes.addressof(_NAME), c_void_p)
_NEW_BUFFER = _c_function(_new_buffer, c_void_p, c_void_p, c_size_t)
_cpu_type = BackendBufferType.from_address(ggml.ggml_backend_cpu_buffer_type())
_absent_type = BackendBufferType(
    get_name=_GET_NAME,
    alloc_buffer=_NEW_BUFFER,
    get_alignment=_cpu_type.get_alignment,
    is_host=_cpu_type.is_host,
)
ABSENT_BUFFER_TYPE = ctypes.addressof(_absent_type)
_ABSENT_BUFFER = _new_buffer(ABSENT_BUFFER_TYPE, size=NOWHERE)  # It holds a tensor of any size.


@contextmanager
def allocating_only(is_own: Callable[[int], bool]) -> Iterator[list[int]]:
    """While llama.cpp makes a context, let the device allocate only some of its cache tensors.

    Yield a list that gets those, and their views. The others become absent.
    """
    device_type = BackendBufferType.from_address(device_buffer_type())
    original = device_type.alloc_buffer_n
    all_own: list[int] = []

    def allocate(buffer_type: int, array: int, count: int) -> int | None:
        addresses = read_words(array, count).tolist()
        own = [address for address in addresses if is_own(tensor_at(address).view_src or address)]
        views = {address for address in addresses if tensor_at(address).view_src}
        for address in set(addresses).difference(own, views):
            ggml.ggml_backend_tensor_alloc(_ABSENT_BUFFER, address, NOWHERE)
        if own:
            # ggml skips the tensors that have an address by now.
            device_type.alloc_buffer_n = original
            buffer: int | None = ggml.ggml_backend_buft_alloc_buffer_n(buffer_type, array, count)
            device_type.alloc_buffer_n = replacement
        else:
            buffer = _new_buffer(ABSENT_BUFFER_TYPE, 0)
        for view in views:
            if buffer and not tensor_at(view).buffer:
                ggml.ggml_backend_view_init(view)
        all_own.extend(own)
        return buffer

    replacement = _c_function(allocate, c_void_p, c_void_p, c_void_p, c_int)
    with allocation_lock:
        device_type.alloc_buffer_n = replacement
        try:
            yield all_own
        finally:
            device_type.alloc_buffer_n = original


def list_copies(run: Callable[[], None], own_tensors: list[int]) -> TensorCopies:
    """Return the copies that `run` asks of ggml. It makes none: all caches are absent meanwhile."""
    buffers = [(tensor, tensor.buffer) for tensor in map(tensor_at, own_tensors)]
    _recorded[:] = [TensorCopies(*np.empty((4, 0), np.uintp))]
    try:
        for tensor, _ in buffers:
            tensor.buffer = _ABSENT_BUFFER
        run()
    finally:
        for tensor, buffer in buffers:
            tensor.buffer = buffer
    return TensorCopies(*np.hstack(_recorded))
