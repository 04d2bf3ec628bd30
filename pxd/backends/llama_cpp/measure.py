"""Measures the speed and memory of the device that llama.cpp uses.

The speed is that of matrix products, which run directly on ggml, without a model.
"""

import ctypes
from collections.abc import Callable
from contextlib import ExitStack

import psutil

from pxd.backends.llama_cpp.library import count_cores, declare, find_gpus, ggml, llama
from pxd.backends.llama_cpp.structs import DeviceProperties, InitParams
from pxd.cluster.records import LLAMA_CPP, Device
from pxd.executors.protocol import ExecutorError
from pxd.executors.unusable_gpu import fail_if_gpu_required
from pxd.machine import hardware
from pxd.worker.loading.device_speed import estimate_gpu_context_bytes, measure_speed

_KINDS = {"CUDA": "cuda", "ROCm": "rocm", "Vulkan": "vulkan", "MTL": "metal"}
"""pxd's kind of device, by ggml's name for the device without its number."""
_CPU = 0  # GGML_BACKEND_DEVICE_TYPE_CPU
_INTEGRATED = 2  # GGML_BACKEND_DEVICE_TYPE_IGPU
_POINTER = ctypes.c_void_p
_INT = ctypes.c_int
_TEXT = ctypes.c_char_p

declare("ggml_backend_dev_get_props", None, _POINTER, ctypes.POINTER(DeviceProperties))
declare("ggml_backend_dev_by_type", _POINTER, _INT)
declare("ggml_backend_dev_init", _POINTER, _POINTER, _TEXT)
declare("ggml_backend_alloc_ctx_tensors", _POINTER, _POINTER, _POINTER)
declare("ggml_backend_buffer_clear", None, _POINTER, ctypes.c_uint8)
declare("ggml_backend_graph_compute", _INT, _POINTER, _POINTER)


def _read_properties(device: int) -> DeviceProperties:
    properties = DeviceProperties()
    ggml.ggml_backend_dev_get_props(device, properties)
    return properties


def _find_hardware_gpus() -> list[int]:
    """Return the hardware GPUs. Raises `GpuUnusable` if the daemon expects one and none exists."""
    # Mesa emulates a Vulkan device on the CPU.
    gpus = [gpu for gpu in find_gpus() if b"llvmpipe" not in _read_properties(gpu).description]
    if not gpus:
        fail_if_gpu_required("llama.cpp found no GPU")
    return gpus


def free_gpu_memory() -> int:
    """Return the free bytes of the GPU that this process sees."""
    return sum(_read_properties(gpu).memory_free for gpu in _find_hardware_gpus())


def measure() -> Device:
    """Measure the first GPU that this process sees, or else the CPU, for one to two seconds."""
    gpus = _find_hardware_gpus()
    device = gpus[0] if gpus else ggml.ggml_backend_dev_by_type(_CPU)
    initial = _read_properties(device)
    host_bytes = int(psutil.virtual_memory().total)
    kind = _KINDS.get(initial.name.decode().rstrip("0123456789")) if gpus else "cpu"
    if kind is None:
        raise ExecutorError(f"pxd does not know its device {initial.name.decode()}")
    integrated = initial.type == _INTEGRATED and kind != "metal"
    has_own_memory = kind not in ("cpu", "metal") and not integrated
    backend = ggml.ggml_backend_dev_init(device, None)
    if not backend:
        raise ExecutorError(f"it cannot start {initial.name.decode()}")
    if not gpus:
        ggml.ggml_backend_set_n_threads(backend, count_cores())
    with ExitStack() as buffers:

        def make_matmul(rows: int, inputs: int, outputs: int, dtype: str) -> Callable[[], None]:
            buffers.close()  # Free the tensors of the previous product.
            return _build_matmul(backend, buffers, rows, inputs, outputs, dtype)

        free = _read_properties(device).memory_free if has_own_memory else None
        tflops, bandwidth = measure_speed(
            make_matmul, initial.memory_total, on_cpu=not gpus, free=free
        )
    # The GPU memory that the runtime keeps, now that the tensors are freed.
    runtime_bytes = initial.memory_free - _read_properties(device).memory_free
    return Device(
        kind=kind,
        name=(initial.description.decode() if gpus else hardware.device_name())[:128],
        memory=initial.memory_total if has_own_memory else host_bytes,
        # How much of the host's memory a GPU without its own may use; 0 for other devices.
        memory_limit=initial.memory_total if gpus and not has_own_memory else 0,
        tflops=tflops,
        bandwidth=bandwidth,
        executors=(LLAMA_CPP,),
        overhead=estimate_gpu_context_bytes(runtime_bytes) if has_own_memory else 0,
        integrated=integrated,
        uuid=(initial.device_id or b"").decode()[:64],
    )


def _build_matmul(
    backend: int, buffers: ExitStack, rows: int, inputs: int, outputs: int, dtype: str
) -> Callable[[], None]:
    """Return a function that multiplies ``(rows, inputs)`` by a weight ``(inputs, outputs)``.

    Closing `buffers` frees its tensors.
    """
    # The 1 MiB is for the graph and the tensors' structs. Their data is allocated below.
    context = ggml.ggml_init(InitParams(mem_size=1 << 20, no_alloc=True))
    buffers.callback(ggml.ggml_free, context)
    weight_type = llama.GGML_TYPE_F32 if dtype == "float32" else llama.GGML_TYPE_F16
    weight = ggml.ggml_new_tensor_2d(context, weight_type, inputs, outputs)
    x = ggml.ggml_new_tensor_2d(context, llama.GGML_TYPE_F32, inputs, rows)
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
