"""Sets resource limits and reports progress inside a model conversion subprocess."""

import os
import resource
import sys
from collections.abc import Iterator
from pathlib import Path

from pxd.lean_imports import without_torch
from pxd.models.errors import ModelError
from pxd.process.sandbox import confine
from pxd.process.worker_socket import limit_time

START_S, BYTES_PER_S = 300, 4 << 20
"""The processor time that a copy may take."""
NICENESS = 10
"""Lets running requests go first."""


def make_copy(
    work: Iterator[float], sources: list[Path], target: Path, size: int, memory: int | None = None
) -> int:
    """Do `work`, which reads `size` bytes from `sources` and fills the directory `target`; `memory`
    limits the address space beside them. Print the fraction done, a line each time, and at
    last an error if there is one."""
    without_torch()
    os.nice(NICENESS)
    limit_time(START_S + size // BYTES_PER_S)
    if memory is not None and sys.platform == "linux":  # macOS refuses any such limit.
        resource.setrlimit(resource.RLIMIT_AS, (size + memory, size + memory))
    os.environ["MLX_DISABLE_COMPILE"] = "1"  # The compiler could write no files.
    confine(sources, [target])
    try:
        for done in work:
            print(f"{done:.3f}", flush=True)
    except Exception as error:  # noqa: BLE001 - a damaged file may lead to any error
        reason = str(error) if isinstance(error, ModelError) else f"it is damaged: {error!r}"
        print(" ".join(reason.split())[:1000], flush=True)
        return 1
    return 0
