"""Measures the speed and memory of the device that llama.cpp uses."""

import ctypes
from collections.abc import Callable
from contextlib import ExitStack

import psutil

from pxd import hardware
from pxd.cluster.records import LLAMA_CPP, Device
from pxd.executors.device_speed import context_bytes, measure_speed
from pxd.executors.llama_cpp.library import declare, find_gpus, ggml
from pxd.executors.protocol import ExecutorError
from pxd.executors.unusable_gpu import refuse_cpu

_KINDS = {"CUDA": "cuda", "ROCm": "rocm", "Vulkan": "vulkan", "MTL": "metal"}
"""By what ggml calls a device before its number."""
_CPU, _INTEGRATED = 0, 2  # of `ggml_backend_dev_type`
_F32, _F16 = 0, 1  # of `ggml_type`
_P, _INT, _SIZE, _TEXT = ctypes.c_void_p, ctypes.c_int, ctypes.c_size_t, ctypes.c_char_p


class _Properties(ctypes.Structure):
    """`ggml_backend_dev_props`."""

    _fields_ = (
        ("name", _TEXT),
        ("description", _TEXT),
        ("free", _SIZE),
        ("total", _SIZE),
        ("type", _INT),
        ("pci_id", _TEXT),
        ("capabilities", ctypes.c_bool * 32),
    )


class _InitParams(ctypes.Structure):
    _fields_ = (("size", _SIZE), ("buffer", _P), ("no_alloc", ctypes.c_bool))


declare("ggml_backend_dev_get_props", None, _P, ctypes.POINTER(_Properties))
declare("ggml_backend_dev_by_type", _P, _INT)
declare("ggml_backend_dev_init", _P, _P, _TEXT)
declare("ggml_backend_cpu_set_n_threads", None, _P, _INT)
declare("ggml_init", _P, _InitParams)
declare("ggml_free", None, _P)
declare("ggml_new_tensor_2d", _P, _P, _INT, ctypes.c_int64, ctypes.c_int64)
declare("ggml_mul_mat", _P, _P, _P, _P)
declare("ggml_new_graph", _P, _P)
declare("ggml_build_forward_expand", None, _P, _P)
declare("ggml_backend_alloc_ctx_tensors", _P, _P, _P)
declare("ggml_backend_buffer_clear", None, _P, ctypes.c_uint8)
declare("ggml_backend_buffer_free", None, _P)
declare("ggml_backend_graph_compute", _INT, _P, _P)


def _properties(device: int) -> _Properties:
    properties = _Properties()
    ggml.ggml_backend_dev_get_props(device, properties)
    return properties


def _real_gpus() -> list[int]:
    """Raises `GpuUnusable` if there is none, though the daemon counts on one."""
    # Mesa emulates a Vulkan device on the CPU.
    gpus = [gpu for gpu in find_gpus() if b"llvmpipe" not in _properties(gpu).description]
    if not gpus:
        refuse_cpu("llama.cpp found no GPU")
    return gpus


def free_gpu_memory() -> int:
    """Return the free bytes of the GPU that this process sees."""
    return sum(_properties(gpu).free for gpu in _real_gpus())


def measure() -> Device:
    """Measure the first GPU that this process sees, or else the CPU, for one to two seconds."""
    gpus = _real_gpus()
    device = gpus[0] if gpus else ggml.ggml_backend_dev_by_type(_CPU)
    before, host = _properties(device), int(psutil.virtual_memory().total)
    kind = _KINDS.get(before.name.decode().rstrip("0123456789")) if gpus else "cpu"
    if kind is None:
        raise ExecutorError(f"pxd does not know its device {before.name.decode()}")
    integrated = before.type == _INTEGRATED and kind != "metal"
    has_own_memory = kind not in ("cpu", "metal") and not integrated
    backend = ggml.ggml_backend_dev_init(device, None)
    if not backend:
        raise ExecutorError(f"it cannot start {before.name.decode()}")
    if not gpus:
        ggml.ggml_backend_cpu_set_n_threads(backend, psutil.cpu_count(logical=False) or 1)
    with ExitStack() as buffers:

        def product(rows: int, inputs: int, outputs: int, dtype: str) -> Callable[[], None]:
            buffers.close()
            return _product(backend, buffers, rows, inputs, outputs, dtype)

        tflops, bandwidth = measure_speed(product, before.total, on_cpu=not gpus)
    return Device(
        kind=kind,
        name=(before.description.decode() if gpus else hardware.device_name())[:128],
        memory=before.total if has_own_memory else host,
        memory_limit=before.total if gpus and not has_own_memory else 0,
        tflops=tflops,
        bandwidth=bandwidth,
        executors=(LLAMA_CPP,),
        overhead=context_bytes(before.free - _properties(device).free) if has_own_memory else 0,
        integrated=integrated,
        uuid=(before.pci_id or b"").decode()[:64],
    )


def _product(
    backend: int, buffers: ExitStack, rows: int, inputs: int, outputs: int, dtype: str
) -> Callable[[], None]:
    context = ggml.ggml_init(_InitParams(1 << 20, None, True))
    buffers.callback(ggml.ggml_free, context)
    weight = ggml.ggml_new_tensor_2d(context, _F32 if dtype == "float32" else _F16, inputs, outputs)
    x = ggml.ggml_new_tensor_2d(context, _F32, inputs, rows)
    graph = ggml.ggml_new_graph(context)
    ggml.ggml_build_forward_expand(graph, ggml.ggml_mul_mat(context, weight, x))
    if not (buffer := ggml.ggml_backend_alloc_ctx_tensors(context, backend)):
        raise ExecutorError("its device has no memory left")
    buffers.callback(ggml.ggml_backend_buffer_free, buffer)
    ggml.ggml_backend_buffer_clear(buffer, 0x3C)  # A small number in both types.

    def run() -> None:
        if ggml.ggml_backend_graph_compute(backend, graph):
            raise ExecutorError("its device cannot multiply matrices")

    return run
