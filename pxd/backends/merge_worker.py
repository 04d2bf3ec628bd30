"""The sandboxed worker process that merges a LoRA adapter into a base model.

It receives one job from the daemon, reports its progress, and exits. The messages are defined in
`pxd.models.lora.merge_protocol`.

It lives among the executors because it needs MLX to validate adapters that were trained with
mlx-lm.
"""

import os
import socket
import sys
from collections.abc import Collection
from pathlib import Path

import numpy as np

from pxd.executors.protocol import ExecutorError
from pxd.machine.process.sandbox import confine
from pxd.machine.process.worker_socket import FrameSocket, limit_cpu_time
from pxd.models.containment import model_paths
from pxd.models.describe import ModelFiles
from pxd.models.errors import ModelError
from pxd.models.lora.merge_protocol import (
    MAX_ERROR_LENGTH,
    MergeDone,
    MergeFailed,
    MergeJob,
    MergeProgress,
    ResourceGrant,
    ResourceRequest,
    daemon_message_decoder,
)
from pxd.patches import cache_transformers_index, hide_torch
from pxd.store.disk.space import disk_error

# The limit on CPU time grows with the size of the model.
BASE_CPU_LIMIT_S = 300
MIN_BYTES_PER_CPU_S = 4 << 20
NICENESS = 10
"""Gives priority to the processes that serve requests."""


def main(connection: socket.socket) -> int:
    """Run one merge job, and return the exit code."""
    daemon = FrameSocket(connection, daemon_message_decoder)
    job, _ = daemon.receive()
    assert isinstance(job, MergeJob)
    try:
        enter_sandbox(job)
        _run_job(job, daemon)
    except Exception as error:  # noqa: BLE001 - a damaged file may lead to any error
        daemon.send(MergeFailed(_format_error(error)))
        return 1
    daemon.send(MergeDone())
    return 0


def enter_sandbox(job: MergeJob) -> None:
    """Limit this process's CPU time, and its file access to the job's directories."""
    model_dir = Path(job.model_dir)
    readable = [*model_paths(model_dir), *model_paths(Path(job.adapter_dir))]
    writable = [Path(job.output_dir)]
    weight_bytes = sum(path.stat().st_size for path in model_dir.glob("*.safetensors"))
    hide_torch()
    cache_transformers_index()
    os.nice(NICENESS)
    limit_cpu_time(BASE_CPU_LIMIT_S + weight_bytes // MIN_BYTES_PER_CPU_S)
    os.environ["MLX_DISABLE_COMPILE"] = "1"  # The compiler cannot write its files in the sandbox.
    confine(readable, writable)


def _run_job(job: MergeJob, daemon: FrameSocket[MergeJob | ResourceGrant]) -> None:
    # Import the merge code only after entering the sandbox.
    from pxd.models.lora.merge_adapter import merge

    def request_resources(disk_bytes: int, memory_bytes: int) -> int:
        daemon.send(ResourceRequest(disk_bytes, memory_bytes))
        grant, _ = daemon.receive()
        assert isinstance(grant, ResourceGrant)
        return grant.num_threads

    progress = merge(
        Path(job.model_dir),
        Path(job.adapter_dir),
        Path(job.output_dir),
        sample_mlx_weights,
        request_resources,
    )
    last_reported = None
    for fraction in progress:
        rounded = round(fraction, 3)
        if rounded != last_reported:
            daemon.send(MergeProgress(rounded))
            last_reported = rounded


def _format_error(error: Exception) -> str:
    """Return a one-line message for the user."""
    if isinstance(error, OSError):
        message = str(disk_error("the copy", error))
    elif isinstance(error, ModelError):
        message = str(error)
    else:
        message = f"it is damaged: {error!r}"
    return " ".join(message.split())[:MAX_ERROR_LENGTH]


def sample_mlx_weights(
    model: Path, model_files: ModelFiles, names: Collection[str], count: int
) -> dict[str, np.ndarray]:
    """Return the first `count` values of each parameter in `names`, as mlx-lm loads it.

    The arrays are float32 ``(values,)``. Raises `ModelError`.
    """
    from pxd.backends.mlx.loader import read_leading_values  # PEFT's adapters need no MLX.

    try:
        return read_leading_values(model, model_files, names, count)
    except ExecutorError as error:
        raise ModelError(str(error)) from error


if __name__ == "__main__":
    sys.exit(main(socket.socket(fileno=int(sys.argv[1]))))
