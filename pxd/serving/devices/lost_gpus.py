"""Takes a GPU that executors no longer find out of plans, and offers it again once it works."""

import logging
from collections.abc import Sequence

import trio
from msgspec.structs import replace

from pxd.cluster.records import Device
from pxd.executors.gpu_visibility import environment_for_device
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.executors.unusable_gpu import CPU_ONLY_HINT, LOST_GPU
from pxd.executors.worker_process import measure_device
from pxd.serving.cluster_state.view import Cluster

log = logging.getLogger(__name__)

RETRY_S = 60.0


def mark_gpu_lost(cluster: Cluster, index: int, why: str) -> None:
    """Publish that this node's device with this index is lost."""
    problem = (
        f"the GPU {cluster.record.devices[index].name} is gone or unusable: {why}; "
        f"check its driver, or restart the machine. {CPU_ONLY_HINT}"
    )
    log.error("%s", problem)
    _publish(cluster, index, problem)


def mark_gpu_working(cluster: Cluster, index: int) -> None:
    """Undo `mark_gpu_lost`, if the device was lost."""
    if cluster.problem_of(f"{LOST_GPU} {index}"):
        log.info("the GPU %s works again", cluster.record.devices[index].name)
        _publish(cluster, index, "")


def _publish(cluster: Cluster, index: int, problem: str) -> None:
    """Mark a device as lost because of `problem`, or as working if that is empty."""
    devices = list(cluster.record.devices)
    devices[index] = replace(devices[index], lost=bool(problem))
    cluster.update(devices=tuple(devices))
    cluster.report_problem(f"{LOST_GPU} {index}", problem)


async def retry_lost_gpus(cluster: Cluster, measured: Sequence[Device]) -> None:
    """Test this node's lost GPUs at intervals, until cancelled. Only the `measured` devices have
    the UUIDs that select them."""
    while True:
        await trio.sleep(RETRY_S)
        for index, device in enumerate(cluster.record.devices):
            if device.lost and await _probe_gpu(measured[index]):
                mark_gpu_working(cluster, index)


async def _probe_gpu(gpu: Device) -> bool:
    """Whether the GPU computes for both model formats, as far as it has executors for them."""
    try:
        # Test llama.cpp, and the last of the executors for safetensors.
        for kind in (
            *gpu.executors_for_format(gguf=True),
            *gpu.executors_for_format(gguf=False)[-1:],
        ):
            environment = await trio.to_thread.run_sync(environment_for_device, gpu)
            await measure_device(kind=kind, environment=environment)
    except (ExecutorError, ExecutorDied) as error:
        log.debug("the GPU %s is still unusable: %s", gpu.name, error)
        return False
    return True
