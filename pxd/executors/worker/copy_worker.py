"""The process that merges an adapter into a copy of a model; see `pxd.models.lora.copy_jobs`.

It lives among the executors because it checks mlx-lm's adapters against the weights as MLX loads
them. Libraries are imported only once the process is confined.

The daemon sends a `CopyJob`. This process replies with its `Needs`, waits for `Threads`, and then
reports `Progress` until it exits or has `Failed`.
"""

import os
import socket
import sys
from collections.abc import Collection, Iterator
from itertools import groupby
from pathlib import Path

import numpy as np

from pxd.executors.protocol import ExecutorError
from pxd.models.describe import ModelFiles
from pxd.models.errors import ModelError
from pxd.models.lora.copy_jobs import (
    MAX_FAILURE,
    CopyJob,
    Failed,
    Needs,
    Progress,
    Threads,
    order_decoder,
)
from pxd.models.lora.copy_tasks import Admit
from pxd.models.store.containment import model_paths
from pxd.models.store.disk_space import disk_error
from pxd.patches import cache_transformers_index, hide_torch
from pxd.process.sandbox import confine
from pxd.process.worker_socket import FrameSocket, limit_cpu_time

START_S = 300
BYTES_PER_S = 4 << 20
"""A copy may take `START_S` of processor time, plus a second for each `BYTES_PER_S` of weights."""
NICENESS = 10
"""Lets running requests go first."""


def main(connection: socket.socket) -> int:
    """Do one job, and return the exit code."""
    frames = FrameSocket(connection, order_decoder)

    def admit(disk: int, memory: int) -> int:
        """Tell the daemon how many bytes the job needs, and wait for its number of threads."""
        frames.send(Needs(disk, memory))
        threads, _ = frames.receive()
        assert isinstance(threads, Threads)
        return threads.count

    job, _ = frames.receive()
    assert isinstance(job, CopyJob)
    try:
        restrict(job)
        fractions = (round(fraction, 3) for fraction in _work(job, admit))
        for fraction, _ in groupby(fractions):  # without repeats
            frames.send(Progress(fraction))
    except Exception as error:  # noqa: BLE001 - a damaged file may lead to any error
        cause = disk_error("the copy", error) if isinstance(error, OSError) else error
        reason = str(cause) if isinstance(cause, ModelError) else f"it is damaged: {error!r}"
        frames.send(Failed(" ".join(reason.split())[:MAX_FAILURE]))
        return 1
    return 0


def restrict(job: CopyJob) -> None:
    """Limit this process to the files and the time of a job."""
    source = Path(job.source)
    paths = [*model_paths(source), *model_paths(Path(job.adapter))]
    size = sum(path.stat().st_size for path in source.glob("*.safetensors"))
    hide_torch()
    cache_transformers_index()
    os.nice(NICENESS)
    limit_cpu_time(START_S + size // BYTES_PER_S)
    os.environ["MLX_DISABLE_COMPILE"] = "1"  # The compiler could write no files.
    confine(paths, [Path(job.target)])


def _work(job: CopyJob, admit: Admit) -> Iterator[float]:
    from pxd.models.lora.merge_adapter import merge

    return merge(Path(job.source), Path(job.adapter), Path(job.target), loaded_by_mlx, admit)


def loaded_by_mlx(
    model: Path, model_files: ModelFiles, names: Collection[str], count: int
) -> dict[str, np.ndarray]:
    """Return the first `count` values of each parameter in `names`, as mlx-lm loads it.

    The arrays are float32 ``(values,)``. Raises `ModelError`.
    """
    from pxd.executors.mlx.loader import read_leading_values  # PEFT's adapters need no MLX.

    try:
        return read_leading_values(model, model_files, names, count)
    except ExecutorError as error:
        raise ModelError(str(error)) from error


if __name__ == "__main__":
    sys.exit(main(socket.socket(fileno=int(sys.argv[1]))))
