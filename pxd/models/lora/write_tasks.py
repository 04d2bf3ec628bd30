"""Writes the tensors of a merged model in slices, on several threads."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import numpy as np

SLICE_ELEMENTS = 1 << 19
"""How many weights a thread converts at a time."""

RequestResources = Callable[[int, int], int]
"""Takes (disk_bytes, memory_bytes), waits until they are reserved, and returns a thread count."""
WriteTask = Callable[[], int]
"""Converts and writes a slice of a tensor, and returns how many bytes it wrote."""


def write_rows(path: Path, start: int, first_row: int, rows: np.ndarray) -> int:
    """Write ``(rows, …)`` into the tensor that begins at the byte `start`. Returns their size."""
    with path.open("r+b") as file:
        file.seek(start + first_row * rows[0].nbytes)
        return file.write(np.ascontiguousarray(rows).data)


def row_slices(rows: int, columns: int) -> Iterator[slice]:
    """Cut a matrix into slices of whole rows."""
    step = max(1, SLICE_ELEMENTS // max(1, columns))
    return (slice(start, min(start + step, rows)) for start in range(0, rows, step))


def run_tasks(tasks: Iterable[WriteTask], total_bytes: int, num_threads: int) -> Iterator[float]:
    """Run tasks that write `total_bytes` bytes together, and yield the fraction done."""
    pending: deque[Future[int]] = deque()
    written_bytes = 0
    with ThreadPoolExecutor(num_threads) as pool:
        for task in tasks:
            pending.append(pool.submit(task))
            # Queue just enough to keep the threads busy, so that `tasks` is consumed lazily.
            if len(pending) > 2 * num_threads:
                written_bytes += pending.popleft().result()
                yield written_bytes / total_bytes
        for future in pending:
            future.result()
    yield 1.0
