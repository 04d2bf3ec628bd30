"""Writes the tensors of a copy of a model in slices, on several threads."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import numpy as np

SLICE = 1 << 19
"""How many weights a thread converts at a time."""

Admit = Callable[[int, int], int]
"""Gets the bytes that the weights will take on disk, and those of memory that are needed beside
what the threads take. Returns the number of threads."""
Task = Callable[[], int]
"""Converts and writes a slice of a tensor, and returns how many bytes it wrote."""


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
            # Queue just enough to keep the threads busy, so that `tasks` is consumed lazily.
            if len(pending) > 2 * threads:
                done += pending.popleft().result()
                yield done / size
        for future in pending:
            future.result()
    yield 1.0
