"""The parts of a process that makes a copy of a model: its limits, its threads, and its dialogue
with the daemon.

It prints `needs DISK MEMORY` once, in bytes, and reads how many threads it may use. Then it prints
the fraction done, a line each time, and at last an error if there is one.
"""

import json
import math
import os
import resource
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import groupby
from pathlib import Path

import numpy as np

from pxd.models.disk_space import disk_error
from pxd.models.errors import ModelError
from pxd.patches import index_transformers, without_torch
from pxd.process.sandbox import confine
from pxd.process.worker_socket import limit_time
from pxd.weights.safetensors import DTYPE_BITS

START_S, BYTES_PER_S = 300, 4 << 20
"""The processor time that a copy may take."""
NICENESS = 10
"""Lets running requests go first."""
SLICE = 1 << 19
"""How many weights a thread converts at a time."""

Admit = Callable[[int, int], int]
"""Gets the bytes that the weights will take on disk, and those of memory that are needed beside
what the threads take. Returns the number of threads."""
Task = Callable[[], int]
"""Converts and writes a slice of a tensor, and returns how many bytes it wrote."""


def make_copy(
    work: Callable[[Admit], Iterator[float]],
    sources: list[Path],
    target: Path,
    size: int,
    memory: int | None = None,
) -> int:
    """Do `work`, which reads `size` bytes from `sources` and fills the directory `target`; `memory`
    limits the address space beside them. Returns the exit code."""
    without_torch()
    index_transformers()
    os.nice(NICENESS)
    limit_time(START_S + size // BYTES_PER_S)
    if memory is not None and sys.platform == "linux":  # macOS refuses any such limit.
        resource.setrlimit(resource.RLIMIT_AS, (size + memory, size + memory))
    os.environ["MLX_DISABLE_COMPILE"] = "1"  # The compiler could write no files.
    confine(sources, [target])
    try:
        for line, _ in groupby(f"{done:.3f}" for done in work(_ask_daemon)):
            print(line, flush=True)
    except Exception as error:  # noqa: BLE001 - a damaged file may lead to any error
        reason = disk_error("the copy", error) if isinstance(error, OSError) else error
        words = str(reason) if isinstance(reason, ModelError) else f"it is damaged: {error!r}"
        print(" ".join(words.split())[:1000], flush=True)
        return 1
    return 0


def _ask_daemon(disk: int, memory: int) -> int:
    print(f"needs {disk} {memory}", flush=True)
    return int(input())


def create_tensors(
    path: Path, tensors: Mapping[str, tuple[str, tuple[int, ...]]]
) -> dict[str, int]:
    """Begin a safetensors file for tensors with these types and shapes. Returns where the data of
    each belongs, and under the empty name where the file will end."""
    header: dict[str, object] = {"__metadata__": {"format": "mlx"}}
    end, starts = 0, {}
    for name, (dtype, shape) in tensors.items():
        size = math.prod(shape) * DTYPE_BITS[dtype] // 8
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": (end, end + size)}
        starts[name], end = end, end + size
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    first = path.write_bytes(len(text).to_bytes(8, "little") + text)
    return {name: first + start for name, start in (starts | {"": end}).items()}


def write_rows(path: Path, start: int, first_row: int, rows: np.ndarray) -> int:
    """Write ``(rows, …)`` into the tensor that begins at the byte `start`. Returns their size."""
    with path.open("r+b") as file:
        file.seek(start + first_row * rows[0].nbytes)
        return file.write(np.ascontiguousarray(rows).data)


def row_slices(rows: int, columns: int) -> Iterator[slice]:
    """Cut a matrix into slices of whole rows."""
    step = max(1, SLICE // max(1, columns))
    return (slice(start, min(start + step, rows)) for start in range(0, rows, step))


def run_tasks(tasks: Iterable[Task], size: int, threads: int) -> Iterator[float]:
    """Run tasks that write `size` bytes together, and yield the fraction done."""
    pending: deque[Future[int]] = deque()
    done = 0
    with ThreadPoolExecutor(threads) as pool:
        for task in tasks:
            pending.append(pool.submit(task))
            if len(pending) > 2 * threads:
                done += pending.popleft().result()
                yield done / size
        for future in pending:
            future.result()
    yield 1.0
