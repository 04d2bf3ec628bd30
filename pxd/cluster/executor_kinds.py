"""Lists the kinds of executor, and says whose sizes a plan counts on for a device."""

import msgspec

from pxd.cluster.records import Device, NodeRecord
from pxd.planning.cost.encoders import FAMILIES
from pxd.planning.model import ModelCost


class ExecutorKind(msgspec.Struct, frozen=True, kw_only=True):
    """Describes one kind of executor to the rest of pxd.

    Its `package` has the functions `loader.load_runner`, `describe.describe` and `measure.measure`.
    """

    package: str
    title: str  # its name for people
    preferred_on: tuple[str, ...] = ()
    """Makes it an addition to the kind that measures a node: on these kinds of device it runs the
    models that it can. See `pxd/executors/executor_per_model.py`."""
    uses_cpu_beside_gpus: bool = False  # whether it is fast enough there to do so unasked
    needs_torch: bool = True
    reads_mlx_weights: bool = True  # whether it can run the quantised copies that MLX makes
    for_one_model: bool = False  # whether a process that has described a model can run no other
    skips_layers: bool = True  # whether it supports `Engine.skip_to`
    gpu_overhead: int = 0  # bytes that it takes on a GPU beyond what `measure` finds with PyTorch
    expands_quantized: bool = False  # whether quantised weights take as much memory as plain ones
    offloads_experts: bool = False  # whether routed experts can stay in the memory of a GPU's host
    images_need: str = ""  # a distribution without which it takes no images
    encoders: tuple[str, ...] = ()
    """The `model_type`s that `encoder.check_encoder` and `load_encoder` of its package take."""


KINDS = {
    "mlx": ExecutorKind(
        package="pxd.executors.mlx",
        title="MLX",
        needs_torch=False,
        images_need="mlx-vlm",
        encoders=("bert", "roberta", "xlm-roberta", "camembert", "modernbert"),
    ),
    "torch": ExecutorKind(
        package="pxd.executors.torch",
        title="PyTorch",
        uses_cpu_beside_gpus=True,
        expands_quantized=True,
        encoders=FAMILIES,
    ),
    "sglang": ExecutorKind(
        package="pxd.executors.sglang",
        title="SGLang",
        preferred_on=("cuda",),
        for_one_model=True,
        reads_mlx_weights=False,
        skips_layers=False,
        # An estimate: up to 512 MiB as the workspace of attention, 200 MiB of tables for a context
        # of 262,144, and the CUDA graphs.
        gpu_overhead=1 << 30,
    ),
}


def executors_for(device: Device, cost: ModelCost) -> tuple[str, ...]:
    """Those of a device's executors that have not refused a model, the preferred one first."""
    refused = {each.executor for each in cost.refusals}
    return tuple(kind for kind in device.executors if kind not in refused)


def planned_executor(record: NodeRecord, device: int, model: str, cost: ModelCost) -> str:
    """The executor whose sizes a plan counts on for a device; empty if the record names none."""
    kinds = executors_for(record.devices[device], cost) or record.devices[device].executors
    running = {
        each.executor for each in record.stages if (each.model, each.device) == (model, device)
    }
    if not kinds:
        return ""
    downgraded = kinds[-1] in running or any(each.model == model for each in record.downgrades)
    return kinds[-1 if downgraded else 0]
