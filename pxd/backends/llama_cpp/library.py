"""Loads llama.cpp, declares what llama-cpp-python does not, and collects the library's log.

`llama` has the functions of llama.h, and `ggml` those of ggml. Importing this starts the backends.
"""

import ctypes
import logging
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any

from llama_cpp import llama_cpp

from pxd.backends.llama_cpp.struct_check import check_structs
from pxd.backends.llama_cpp.structs import InitParams, ThreadPoolParams, TypeTraits
from pxd.machine import hardware
from pxd.worker.loading.stage_memory import available_host_memory

log = logging.getLogger(__name__)

llama: Any = llama_cpp
ggml: Any = SimpleNamespace()
LIBRARY_DIRECTORY = llama._base_path

_POINTER = ctypes.c_void_p
_SIZE = ctypes.c_size_t
_DISCRETE_GPU = 1  # GGML_BACKEND_DEVICE_TYPE_GPU
_INTEGRATED_GPU = 2  # GGML_BACKEND_DEVICE_TYPE_IGPU
_LOG_LEVEL_DEBUG = 1  # GGML_LOG_LEVEL_DEBUG
_LOG_LEVEL_WARN = 3  # GGML_LOG_LEVEL_WARN
_LOG_LEVEL_ERROR = 4  # GGML_LOG_LEVEL_ERROR
_MAX_WARNINGS = 200
_FALSE_ALARMS = re.compile("default pooling_type|n_ctx_train|dummy tokens|unused tensor")
"""pxd always names the pooling, its contexts hold the tokens of several requests, and its stages
need no vocabulary. Only the last loads an MTP head."""


def declare(name: str, result: Any, *arguments: Any) -> Any:
    """Add a function with these C types to `ggml`, and return it."""
    # ggml's symbols resolve through libllama.
    function = ctypes.CFUNCTYPE(result, *arguments)((name, llama._lib))
    setattr(ggml, name, function)
    return function


declare("ggml_get_name", ctypes.c_char_p, _POINTER)
declare("ggml_nbytes", _SIZE, _POINTER)
declare("ggml_nrows", ctypes.c_int64, _POINTER)
declare("ggml_get_type_traits", ctypes.POINTER(TypeTraits), ctypes.c_int)
declare("ggml_backend_tensor_get", None, _POINTER, _POINTER, _SIZE, _SIZE)
declare("ggml_backend_cpu_buffer_type", _POINTER)
declare("ggml_backend_buft_alloc_buffer", _POINTER, _POINTER, _SIZE)
declare("ggml_backend_buffer_get_base", _POINTER, _POINTER)
declare("ggml_backend_buffer_free", None, _POINTER)
declare("ggml_backend_tensor_alloc", ctypes.c_int, _POINTER, _POINTER, _POINTER)
declare("ggml_backend_tensor_get_n", None, *[_POINTER] * 5, _SIZE)
declare("ggml_backend_tensor_set_n", None, *[_POINTER] * 5, _SIZE)
declare("ggml_backend_view_init", ctypes.c_int, _POINTER)
declare("ggml_backend_cpu_buffer_from_ptr", _POINTER, _POINTER, _SIZE)
declare("ggml_backend_buffer_get_type", _POINTER, _POINTER)
declare("ggml_backend_buft_alloc_buffer_n", _POINTER, _POINTER, _POINTER, ctypes.c_int)
declare("ggml_backend_buft_get_device", _POINTER, _POINTER)
declare("ggml_backend_buft_name", ctypes.c_char_p, _POINTER)
declare("ggml_backend_dev_buffer_type", _POINTER, _POINTER)
declare("ggml_backend_dev_host_buffer_type", _POINTER, _POINTER)
declare("ggml_backend_unload", None, _POINTER)
declare("ggml_backend_dev_backend_reg", _POINTER, _POINTER)
declare("ggml_backend_dev_count", _SIZE)
declare("ggml_backend_dev_get", _POINTER, _SIZE)
declare("ggml_backend_dev_type", ctypes.c_int, _POINTER)
declare("ggml_backend_dev_memory", None, _POINTER, ctypes.POINTER(_SIZE), ctypes.POINTER(_SIZE))
declare("ggml_threadpool_params_init", None, ctypes.POINTER(ThreadPoolParams), ctypes.c_int)
declare("ggml_backend_load_all_from_path", None, ctypes.c_char_p)
declare("ggml_backend_reg_by_name", _POINTER, ctypes.c_char_p)
declare("ggml_backend_reg_get_proc_address", _POINTER, _POINTER, ctypes.c_char_p)
attach_thread_pool = declare("llama_attach_threadpool", None, _POINTER, _POINTER, _POINTER)
declare("ggml_set_output", None, _POINTER)
declare("ggml_set_input", None, _POINTER)
declare("ggml_op_name", ctypes.c_char_p, ctypes.c_int)
declare("ggml_get_mem_buffer", _POINTER, _POINTER)
declare("ggml_transpose", _POINTER, _POINTER, _POINTER)
declare("ggml_permute", _POINTER, _POINTER, _POINTER, *[ctypes.c_int] * 4)
declare("ggml_dup_tensor", _POINTER, _POINTER, _POINTER)
declare("ggml_build_forward_expand", None, _POINTER, _POINTER)
declare("ggml_get_mem_size", _SIZE, _POINTER)
declare("ggml_init", _POINTER, InitParams)
declare("ggml_free", None, _POINTER)
declare("ggml_new_tensor_2d", _POINTER, _POINTER, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
declare("ggml_mul_mat", _POINTER, _POINTER, _POINTER, _POINTER)
declare("ggml_new_graph", _POINTER, _POINTER)
declare("ggml_graph_nodes", _POINTER, _POINTER)


def find_gpus() -> list[int]:
    """Return the GPUs that this process sees, discrete or integrated, as `ggml_backend_dev_t`."""
    devices = map(ggml.ggml_backend_dev_get, range(ggml.ggml_backend_dev_count()))
    gpu_types = (_DISCRETE_GPU, _INTEGRATED_GPU)
    return [device for device in devices if ggml.ggml_backend_dev_type(device) in gpu_types]


def device_buffer_type() -> int:
    """Return the buffer type of the device that has the layers. An executor sees only one."""
    gpu_types = map(ggml.ggml_backend_dev_buffer_type, find_gpus())
    return int(next(gpu_types, ggml.ggml_backend_cpu_buffer_type()))


def pinned_buffer_type() -> int:
    """Return the type of host memory into which the device copies without blocking."""
    gpu_types = filter(None, map(ggml.ggml_backend_dev_host_buffer_type, find_gpus()))
    return int(next(gpu_types, ggml.ggml_backend_cpu_buffer_type()))


def device_memory(device: int) -> tuple[int, int]:
    """Return the free and the total bytes of a device."""
    free = _SIZE()
    total = _SIZE()
    ggml.ggml_backend_dev_memory(device, free, total)
    return free.value, total.value


def has_dedicated_vram() -> bool:
    """Whether the layers are on a GPU that does not share the host's memory."""
    is_mac = sys.platform == "darwin"  # Metal has a discrete GPU's type, but unified memory.
    return not is_mac and _DISCRETE_GPU in map(ggml.ggml_backend_dev_type, find_gpus())


def free_memory() -> int:
    """Return the bytes that this process can still allocate where its layers are."""
    sizes = [device_memory(gpu) for gpu in find_gpus()]
    gpu_free = sum(free for free, _ in sizes)
    gpu_total = sum(total for _, total in sizes)
    if has_dedicated_vram():
        return gpu_free
    if not gpu_total:
        return available_host_memory()
    # An integrated GPU uses host memory, plus what the firmware has set aside for it.
    return min(gpu_free, available_host_memory() + hardware.estimate_carve_out(gpu_total))


def count_cores() -> int:
    """Count the fast cores, as llama.cpp's programs do, within the process's affinity."""
    cores = hardware.count_fast_cores()
    return min(cores, len(os.sched_getaffinity(0))) if hasattr(os, "sched_getaffinity") else cores


class CapturedLog:
    """What llama.cpp has logged. Its functions return only that they failed, and not why."""

    def __init__(self, *, is_quiet: bool) -> None:
        self.is_quiet = is_quiet
        self.lines: list[str] = []
        self.errors: list[str] = []

    @property
    def reason(self) -> str:
        """The first error, without the name of the function that logged it."""
        if not self.errors:
            return "llama.cpp does not say why"
        name, _, text = self.errors[0].partition(": ")
        return text or name


_warned: set[str] = set()
# The innermost `capture_log` block of each thread. Images are encoded beside the steps.
_captured: ContextVar[CapturedLog | None] = ContextVar("captured", default=None)


@contextmanager
def capture_log(*, quiet: bool = False) -> Iterator[CapturedLog]:
    """Collect llama.cpp's messages within the block. Warnings are also logged, unless `quiet`."""
    messages = CapturedLog(is_quiet=quiet)
    token = _captured.set(messages)
    try:
        yield messages
    finally:
        _captured.reset(token)


@llama.llama_log_callback  # type: ignore[untyped-decorator]
def on_log(level: int, data: bytes, _: object) -> None:
    messages = _captured.get()
    if level == _LOG_LEVEL_DEBUG and messages and messages.is_quiet:
        return  # A load's simulations log thousands of these.
    text = data.decode(errors="replace").strip()
    if level == _LOG_LEVEL_WARN and not (messages and messages.is_quiet):
        _warn_once(text[:500])
    if messages is None:
        if level == _LOG_LEVEL_ERROR:
            log.error("llama.cpp: %s", text)
    elif level == _LOG_LEVEL_ERROR:
        messages.errors.append(text)
    else:
        messages.lines.append(text)


def _warn_once(text: str) -> None:
    """Log a warning, unless it differs only in its numbers from an earlier one."""
    if not text or _FALSE_ALARMS.search(text):
        return
    pattern = re.sub(r"\d+", "0", text)
    if pattern not in _warned and len(_warned) < _MAX_WARNINGS:
        _warned.add(pattern)
        log.warning("llama.cpp: %s", text)


@contextmanager
def abort_on_error() -> Iterator[None]:
    """End the process if a callback fails. C would ignore the exception, and go on."""
    try:
        yield
    except Exception:
        log.exception("a callback of llama.cpp has failed")
        os.abort()


AbortCallback = ctypes.CFUNCTYPE(None, ctypes.c_char_p)


def format_abort_message(message: bytes) -> str:
    """Return the message of an abort, without the directory in which llama.cpp was built."""
    return "llama.cpp aborted: " + message.decode(errors="replace").rpartition("/src/")[2]


@AbortCallback  # type: ignore[untyped-decorator]
def _on_abort(message: bytes) -> None:
    """Log why llama.cpp is about to end the process. ggml's own handler would start a debugger."""
    messages = _captured.get()
    if messages and messages.errors:
        # CUDA logs the cause, and then aborts with a mere "CUDA error".
        log.error("llama.cpp: %s", messages.errors[0])
    log.error("%s", format_abort_message(message))


def _load_backends() -> None:
    """Load the backends of a build that does not link them, as llama.cpp's archives for Linux."""
    # Its own CUDA libraries go before those on the search path, and cublasLt before cublas.
    for path in sorted(LIBRARY_DIRECTORY.glob("libcu*"), reverse=True):
        ctypes.CDLL(path)
    ggml.ggml_backend_load_all_from_path(bytes(LIBRARY_DIRECTORY))
    if not ggml.ggml_backend_reg_by_name(b"CPU"):
        raise ImportError(f"{LIBRARY_DIRECTORY} has no backend that runs on this CPU")
    # With a second reference, a forked child unregisters a GPU without running its destructors.
    for path in LIBRARY_DIRECTORY.glob("libggml-*.so"):
        with suppress(OSError):  # It was not loaded.
            ctypes.CDLL(path, os.RTLD_NOLOAD)


def _declare_for_cpu(name: str, result: Any, *arguments: Any) -> None:
    """Add a function of the CPU backend to `ggml`."""
    registry = ggml.ggml_backend_reg_by_name(b"CPU")
    address = ggml.ggml_backend_reg_get_proc_address(registry, name.encode())
    setattr(ggml, name, ctypes.CFUNCTYPE(result, *arguments)(address))


declare("ggml_set_abort_callback", _POINTER, AbortCallback)(_on_abort)
llama.llama_log_set(on_log, None)
if not ggml.ggml_backend_reg_by_name(b"CPU"):
    _load_backends()
llama.llama_backend_init()
check_structs(ggml)
_declare_for_cpu("ggml_threadpool_new", _POINTER, ctypes.POINTER(ThreadPoolParams))
_declare_for_cpu("ggml_threadpool_free", None, _POINTER)
_declare_for_cpu("ggml_backend_set_n_threads", None, _POINTER, ctypes.c_int)
