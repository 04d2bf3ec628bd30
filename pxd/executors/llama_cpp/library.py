"""Loads llama.cpp, declares what llama-cpp-python does not, and collects the library's log.

`llama` has the functions of llama.h, and `ggml` those of ggml. Importing this starts the backends.
"""

import ctypes
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

# Otherwise a failed assertion starts a debugger, which delays the recovery.
os.environ.setdefault("GGML_NO_BACKTRACE", "1")

from llama_cpp import llama_cpp

log = logging.getLogger("pxd.executors")

llama: Any = llama_cpp
ggml: Any = llama._lib  # ggml's symbols resolve through libllama

_P, _SIZE = ctypes.c_void_p, ctypes.c_size_t
_ERROR = 4  # GGML_LOG_LEVEL_ERROR


class TypeTraits(ctypes.Structure):
    """The beginning of `ggml_type_traits`."""

    _fields_ = (
        ("name", ctypes.c_char_p),
        ("block_size", ctypes.c_int64),
        ("interleave", ctypes.c_int64),
        ("type_size", _SIZE),
        ("is_quantized", ctypes.c_bool),
        ("to_float", ctypes.CFUNCTYPE(None, _P, _P, ctypes.c_int64)),
    )


class _Vector(ctypes.Structure):
    """A `std::vector` of pointers, in libstdc++ and in libc++."""

    _fields_ = (("begin", _P), ("end", _P), ("capacity", _P))


def declare(name: str, result: Any, *arguments: Any) -> Any:
    """Give a function of `ggml` its C types, and return it."""
    function = getattr(ggml, name)
    function.restype, function.argtypes = result, arguments
    return function


declare("ggml_get_name", ctypes.c_char_p, _P)
declare("ggml_nbytes", _SIZE, _P)
declare("ggml_nrows", ctypes.c_int64, _P)
declare("ggml_get_type_traits", ctypes.POINTER(TypeTraits), ctypes.c_int)
declare("ggml_backend_tensor_get", None, _P, _P, _SIZE, _SIZE)
declare("ggml_backend_cpu_buffer_type", _P)
declare("ggml_backend_dev_count", _SIZE)
declare("ggml_backend_dev_get", _P, _SIZE)
declare("ggml_backend_dev_type", ctypes.c_int, _P)
declare("ggml_backend_dev_memory", None, _P, ctypes.POINTER(_SIZE), ctypes.POINTER(_SIZE))
_memory_tensors = declare("_Z24llama_memory_get_tensorsP14llama_memory_i", _Vector, _P)


def memory_tensors(memory: int) -> list[int]:
    """The tensors of a context's KV cache and state. Only C++ has this function."""
    vector = _memory_tensors(memory)
    count = ((vector.end or 0) - (vector.begin or 0)) // ctypes.sizeof(_P)
    return list((_P * count).from_address(vector.begin)) if count else []


def find_gpus() -> list[int]:
    """The GPUs that this process sees, discrete or integrated, as `ggml_backend_dev_t`."""
    devices = map(ggml.ggml_backend_dev_get, range(ggml.ggml_backend_dev_count()))
    return [device for device in devices if ggml.ggml_backend_dev_type(device) in (1, 2)]


def device_memory(device: int) -> tuple[int, int]:
    """The free bytes of a device, and all of them."""
    free, total = _SIZE(), _SIZE()
    ggml.ggml_backend_dev_memory(device, free, total)
    return free.value, total.value


class Messages:
    """What llama.cpp has logged. Its functions return only that they failed, and not why."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.errors: list[str] = []

    @property
    def reason(self) -> str:
        """The first error, without the name of the function that logged it."""
        name, _, text = (self.errors or ["llama.cpp does not say why"])[0].partition(": ")
        return text or name


_listeners: list[Messages] = []


@contextmanager
def logged() -> Iterator[Messages]:
    """Collect llama.cpp's messages meanwhile. At other times, only errors are logged."""
    _listeners.append(Messages())
    try:
        yield _listeners[-1]
    finally:
        _listeners.pop()


@llama.llama_log_callback  # type: ignore[untyped-decorator]
def _on_log(level: int, data: bytes, _: object) -> None:
    text = data.decode(errors="replace").strip()
    if _listeners:
        (_listeners[-1].errors if level == _ERROR else _listeners[-1].lines).append(text)
    elif level == _ERROR:
        log.error("llama.cpp: %s", text)


llama.llama_log_set(_on_log, None)
llama.llama_backend_init()
