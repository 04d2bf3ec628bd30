"""Lists the kinds of executor, and picks the one whose memory use a plan assumes on a device."""

import msgspec

from pxd.cluster.records import LLAMA_CPP, Device, NodeRecord
from pxd.planning.cost.encoders import FAMILIES
from pxd.planning.model import ModelCost


class ExecutorKind(msgspec.Struct, frozen=True, kw_only=True):
    """Describes one kind of executor to the rest of pxd.

    Its `package` has the functions `loader.load_runner`, `describe.describe` and `measure.measure`.
    """

    package: str
    title: str  # its name for people
    distribution: str = ""  # on PyPI, if that is not the kind's name
    preferred_on: tuple[str, ...] = ()
    """Makes it an addition to the kind that measures a node: on these kinds of device it runs the
    models that it can. See `pxd/executors/client/fallbacks.py`."""
    uses_cpu_beside_gpus: bool = False  # whether it is fast enough there to do so unasked
    needs_torch: bool = True
    for_one_model: bool = False  # whether a process that has described a model can run no other
    skips_layers: bool = True  # whether it supports `Engine.skip_to`
    gpu_overhead: int = 0  # bytes that it takes on a GPU beyond what `measure` finds with PyTorch
    expands_quantized: bool = False  # whether quantized weights take as much memory as plain ones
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
        skips_layers=False,
        # An estimate: up to 512 MiB as the workspace of attention, 200 MiB of tables for a context
        # of 262,144, and the CUDA graphs.
        gpu_overhead=1 << 30,
    ),
    LLAMA_CPP: ExecutorKind(
        package="pxd.executors.llama_cpp",
        title="llama.cpp",
        distribution="llama-cpp-python",
        needs_torch=False,
        # To describe a model is to try its tokenizer, whose libraries a stage should not hold.
        for_one_model=True,
        skips_layers=False,
        offloads_experts=True,
    ),
}


def executors_for(device: Device, cost: ModelCost) -> tuple[str, ...]:
    """Return the device's executors that can run a model, the preferred one first."""
    refused = {refusal.executor for refusal in cost.refusals}
    return tuple(kind for kind in device.executors_of(cost.gguf) if kind not in refused)


def planned_executor(record: NodeRecord, device: int, model: str, cost: ModelCost) -> str:
    """Return the executor whose memory use a plan assumes on a device; empty if there is none."""
    offered = record.devices[device]
    kinds = executors_for(offered, cost) or offered.executors_of(cost.gguf)
    running = {
        stage.executor for stage in record.stages if (stage.model, stage.device) == (model, device)
    }
    if not kinds:
        return ""
    downgraded = kinds[-1] in running or any(
        downgrade.model == model for downgrade in record.downgrades
    )
    return kinds[-1 if downgraded else 0]
