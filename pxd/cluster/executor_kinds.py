"""Lists the kinds of executor, and picks the one whose memory use a plan assumes on a device.

An executor is the process that runs a stage, with one inference engine. A device lists its
executors from the preferred one to the fallback.
"""

import msgspec

from pxd.cluster.records import LLAMA_CPP, Device, NodeRecord
from pxd.planning.cost.encoders import ENCODER_FAMILIES
from pxd.planning.model import ModelCost


class ExecutorKind(msgspec.Struct, frozen=True, kw_only=True):
    """Describes one kind of executor to the rest of pxd.

    Its `package` has the functions `loader.load_runner`, `describe.describe` and `measure.measure`.
    """

    package: str
    title: str  # its name for people
    distribution: str = ""  # on PyPI, if that is not the kind's name
    preferred_on: tuple[str, ...] = ()
    """The kinds of device on which it is tried first. The node's main executor still measures the
    device, and runs what this one cannot. See `pxd/stages/fallbacks.py`."""
    uses_cpu_beside_gpus: bool = False  # whether a node with GPUs offers its CPU by default
    needs_torch: bool = True
    needs_process_per_model: bool = False
    """Whether a process that has described a model can run no other."""
    can_skip_layers: bool = True  # whether a loaded stage can skip its first layers
    gpu_overhead: int = 0  # bytes that it takes on a GPU beyond what `measure` finds with PyTorch
    dequantizes_weights: bool = False  # whether quantized weights take as much memory as plain ones
    can_offload_experts: bool = False  # whether routed experts can stay in the RAM of a GPU's host
    vision_dependency: str = ""  # a distribution without which it takes no images
    encoders: tuple[str, ...] = ()
    """The `model_type`s that `encoder.check_encoder` and `load_encoder` of its package take."""


EXECUTOR_KINDS = {
    "mlx": ExecutorKind(
        package="pxd.backends.mlx",
        title="MLX",
        needs_torch=False,
        vision_dependency="mlx-vlm",
        encoders=("bert", "roberta", "xlm-roberta", "camembert", "modernbert"),
    ),
    "torch": ExecutorKind(
        package="pxd.backends.torch",
        title="PyTorch",
        uses_cpu_beside_gpus=True,
        dequantizes_weights=True,
        encoders=ENCODER_FAMILIES,
    ),
    "sglang": ExecutorKind(
        package="pxd.backends.sglang",
        title="SGLang",
        preferred_on=("cuda",),
        needs_process_per_model=True,
        can_skip_layers=False,
        # An estimate: up to 512 MiB as the workspace of attention, 200 MiB of tables for a context
        # of 262,144, and the CUDA graphs.
        gpu_overhead=1 << 30,
    ),
    LLAMA_CPP: ExecutorKind(
        package="pxd.backends.llama_cpp",
        title="llama.cpp",
        distribution="llama-cpp-python",
        needs_torch=False,
        # The process that describes a model sees no GPU.
        needs_process_per_model=True,
        can_skip_layers=False,
        can_offload_experts=True,
    ),
}


def usable_executors(device: Device, cost: ModelCost) -> tuple[str, ...]:
    """Return the device's executors that can run a model, the preferred one first."""
    if not cost.sharding.divides_among(device.num_gpus):
        return ()
    refused = {refusal.executor for refusal in cost.refusals}
    return tuple(kind for kind in device.executors_for_format(cost.gguf) if kind not in refused)


def planned_executor(record: NodeRecord, device: int, model: str, cost: ModelCost) -> str:
    """Return the executor whose memory use a plan assumes on a device; empty if there is none.

    `device` is an index into `record.devices`, and `model` is the model's name.
    """
    device_info = record.devices[device]
    executors = usable_executors(device_info, cost)
    if not executors:
        # All have refused the model, so consider every executor that reads its format.
        executors = device_info.executors_for_format(cost.gguf)
    if not executors:
        return ""
    preferred = executors[0]
    fallback = executors[-1]
    is_fallback_running = any(
        stage.model == model and stage.device == device and stage.executor == fallback
        for stage in record.stages
    )
    is_downgraded = any(downgrade.model == model for downgrade in record.downgrades)
    return fallback if is_fallback_running or is_downgraded else preferred
