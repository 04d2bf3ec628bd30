"""Builds priced_mlx.cpp against the installed MLX, and plugs it into this process for good."""

import ctypes
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import mlx.core as mx

from pxd.machine import hardware
from pxd.planning.machines import find_machine

_ATTENTION = "fast::ScaledDotProductAttention::"
REDIRECTS = {
    "cpu::eval(": "evaluate",
    "scheduler::Scheduler::enqueue(": "enqueue",
    "scheduler::Scheduler::wait_for_capacity(": "no",
    "synchronize()": "drain",
    "synchronize(mlx::core::Stream)": "drain",
    "Event::signal(": "event_signal",
    "Event::wait()": "event_wait",
    "Event::is_signaled(": "event_is_signaled",
    "Event::wait(mlx": "no",
    "Fence::wait(": "no",
    "Fence::update(": "no",
    "detail::compile_available_for_device(": "yes",
    f"{_ATTENTION}use_fallback(": "is_attention_unfused",
    f"{_ATTENTION}supports_bool_mask(": "yes",
    "fast::RoPE::use_fallback(": "no",
    "fast::RMSNorm::use_fallback(": "no",
    "fast::LayerNorm::use_fallback(": "no",
    "fast::GatedDeltaUpdate::use_fallback(": "no",
}
"""By the beginning of a function's name in MLX, the one that replaces it."""
AMPLE_BYTES = 1 << 40


class PricedGpu:
    """MLX's device from now on. It has ample memory, since all stages share it."""

    def __init__(self, directory: Path) -> None:
        package = Path(mx.__file__).parent
        library = ctypes.CDLL(str(_build(package, directory)))
        base = ctypes.c_size_t.from_address(ctypes.CDLL("libmlx.so")._handle).value
        functions = _list_functions(package / "lib/libmlx.so")
        for prefix, target in REDIRECTS.items():
            [offset] = {at for name, at in functions if name.startswith(f"mlx::core::{prefix}")}
            library.redirect(ctypes.c_void_p(base + offset), library[target])
        self._settings = (ctypes.c_double * 3).in_dll(library, "settings")
        self._counts = (ctypes.c_double * 2).in_dll(library, "counts")
        _pose_as_metal(mx, hardware)

    def become(self, machine_name: str) -> None:
        machine = find_machine(machine_name)
        is_m5 = machine_name.startswith("m5")
        self._settings[:] = machine.tflops * 1e12, machine.bandwidth * 1e9, float(is_m5)

    def take_counts(self) -> tuple[float, int]:
        """Return the seconds of the kernels since the last call, and the peak of memory."""
        seconds, peak_bytes = self._counts
        self._counts[:] = 0, 0
        return seconds, int(peak_bytes)


def _build(package: Path, directory: Path) -> Path:
    source = Path(__file__).with_suffix(".cpp")
    library = directory / "priced_mlx.so"
    if not library.exists() or library.stat().st_mtime < source.stat().st_mtime:
        flags = ["-std=c++20", "-O1", "-DNDEBUG", "-shared", "-fPIC", f"-I{package}/include"]
        subprocess.run(
            ["g++", *flags, source, f"-L{package}/lib", "-lmlx", "-o", library], check=True
        )
    return library


def _list_functions(library: Path) -> list[tuple[str, int]]:
    """Return names and offsets, without those of lambdas and clones."""
    functions = []
    for line in subprocess.check_output(["nm", "-C", library], text=True).splitlines():
        offset, kind, name = line.split(" ", 2)
        if kind in ("t", "T") and "{" not in name and "[" not in name:
            functions.append((name, int(offset, 16)))
    return functions


def _pose_as_metal(core: Any, host: Any) -> None:
    def metal_kernel(name: str, **_: Any) -> Any:
        def run(
            inputs: list[mx.array],
            output_shapes: list[Any],
            output_dtypes: list[mx.Dtype],
            **_: Any,
        ) -> Any:
            if name.startswith("mrope_apply"):  # The MTP head rotates its queries and keys.
                return [-array for array in inputs[: len(output_shapes)]]
            if name.startswith("short_block"):  # Its experts, for tokens that need only their KV.
                return [mx.zeros(shape, inputs[0].dtype) for shape in output_shapes]
            if name.startswith("gated_delta"):
                return core.fast.gated_delta_update(*inputs[:6])
            assert name.startswith("qwen4_exp_qsa"), f"no stand-in for the kernel {name}"
            # Sparse attention takes the memory of its inputs and outputs, and has no price.
            return mx.depends([*map(mx.zeros, output_shapes, output_dtypes)], inputs)

        return run

    core.set_cache_limit(0)  # Freed buffers that Metal would keep for reuse are not counted.
    core.set_cache_limit = lambda _: 0
    core.cpu, core.gpu = core.gpu, core.cpu
    core.DeviceType = SimpleNamespace(cpu=core.cpu, gpu=core.gpu)
    core.metal.is_available = lambda: True
    core.fast.metal_kernel = metal_kernel
    core.isfinite = lambda _: mx.array(True)
    core.device_info = lambda *_: {"max_recommended_working_set_size": AMPLE_BYTES}
    host.memory_total = host.memory_available = lambda: AMPLE_BYTES
