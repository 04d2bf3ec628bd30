"""Measures how fast a device multiplies matrices and reads memory."""

import math
import time
from collections.abc import Callable, Iterator

from pxd.executors.protocol import NoMemory

BUDGET_S = 0.6
"""The time for each of the two measurements. Sizes double, from first to last, until it is up."""
ENOUGH_CPU_S = 0.02
"""A product that takes a CPU this long keeps all its cores busy, so a larger one is no faster."""
FIRST_SIDE = 256  # of the square matrices that measure FLOP/s
LAST_SIDE = 8192
FIRST_BYTES = 32 << 20  # of the weights that measure bandwidth
LAST_BYTES = 1 << 30
# A CPU gets no faster beyond these sizes, and its node may be allowed little memory.
LAST_CPU_SIDE = 2048
LAST_CPU_BYTES = 64 << 20
MIN_FREE_BYTES = 192 << 20  # with smaller weights, a GPU's cache would be measured
COLUMNS = 4096  # the inputs of the layer that measures bandwidth
FLOAT32_BYTES = 4
# Bounds on the memory that a GPU's driver takes for each process.
MIN_CONTEXT_BYTES = 256 << 20
MAX_CONTEXT_BYTES = 1536 << 20

MatmulFactory = Callable[[int, int, int, str], Callable[[], None]]
"""For (rows, inputs, outputs, dtype): returns a function that runs such a linear layer."""


def measure_speed(
    make_matmul: MatmulFactory,
    memory: int,
    *,
    on_cpu: bool,
    once: bool = False,
    free: int | None = None,
) -> tuple[float, float]:
    """Measure a device's TFLOP/s and GB/s in one to two seconds. `memory` is its size in bytes.

    Memory is read as in decoding, where one position needs all weights of a layer. With `once`,
    only the smallest sizes are tried. The sizes fit into a GPU's `free` bytes; raises `NoMemory` if
    those are too few.
    """
    last_side = LAST_CPU_SIDE if on_cpu else LAST_SIDE
    last_bytes = LAST_CPU_BYTES if on_cpu else LAST_BYTES
    if free is not None:
        if free < MIN_FREE_BYTES:
            raise NoMemory("its device has no memory left")
        usable = free * 3 // 4
        last_side = min(last_side, math.isqrt(usable // (3 * FLOAT32_BYTES)))
        last_bytes = min(last_bytes, usable)
    if once:
        last_side = FIRST_SIDE
        last_bytes = FIRST_BYTES
    # These are generators, so that a size is allocated only if there is time to run it.
    matmuls = (
        # A multiplication and an addition for each of side^3 terms.
        (2.0 * side**3, make_matmul(side, side, side, "bfloat16"))
        for side in _doubling_sizes(FIRST_SIDE, last_side)
    )
    flops = _measure_best_rate(matmuls, on_cpu=on_cpu)
    # The weights take at most an eighth of the device's memory.
    reads = (
        (float(size), make_matmul(1, COLUMNS, size // (FLOAT32_BYTES * COLUMNS), "float32"))
        for size in _doubling_sizes(FIRST_BYTES, min(last_bytes, memory // 8))
    )
    bytes_per_s = _measure_best_rate(reads, on_cpu=on_cpu)
    return round(flops / 1e12, 4), round(bytes_per_s / 1e9, 2)


def estimate_gpu_context_bytes(missing: int) -> int:
    """Estimate the size of a GPU's context from the bytes that went `missing` when it was made.

    The result is clamped, as other programs may have taken or freed memory meanwhile.
    """
    return min(max(missing, MIN_CONTEXT_BYTES), MAX_CONTEXT_BYTES)


def _doubling_sizes(size: int, last: int) -> Iterator[int]:
    while size <= last:
        yield size
        size *= 2


def _measure_best_rate(runs: Iterator[tuple[float, Callable[[], None]]], *, on_cpu: bool) -> float:
    """The highest work per second among (work, run) pairs tried until the time is up."""
    timer = _time_call_on_cpu if on_cpu else time_call
    best = 0.0
    end = time.perf_counter() + BUDGET_S
    for work, run in runs:
        if not on_cpu:
            # A GPU may compile a kernel for each size. This warm-up takes none of the budget.
            end += time_call(run)
        seconds = min(timer(run), timer(run))
        best = max(best, work / seconds)
        if time.perf_counter() > end or (on_cpu and seconds > ENOUGH_CPU_S):
            break
    return best


def _time_call_on_cpu(run: Callable[[], object]) -> float:
    """Time `run`, capped at its processor time: any more went to other programs."""
    start = time.process_time()
    wall_s = time_call(run)
    cpu_s = time.process_time() - start
    # Some systems count processor time only in ticks, so it may be 0.
    return min(wall_s, cpu_s or wall_s)


def time_call(run: Callable[[], object]) -> float:
    start = time.perf_counter()
    run()
    return max(time.perf_counter() - start, 1e-9)
