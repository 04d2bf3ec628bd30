"""Lists the kinds of executor, and imports the chosen one inside its worker process."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import msgspec

from pxd.cluster.records import Device
from pxd.executors.kv_offload_storage import Report
from pxd.executors.protocol import ExecutorError, LoadSpec, ModelDescription, ModelRefused, Progress
from pxd.lean_imports import import_quickly, with_torch
from pxd.planning.cost.encoders import FAMILIES
from pxd.wire import DEFAULT_VARIANT, ModelVariant

if TYPE_CHECKING:
    # The daemon needs neither.
    from pxd.executors.encoder_engine import EncoderEngine
    from pxd.executors.engine import Engine
    from pxd.executors.group.shard_engine import ShardEngine


class ExecutorKind(msgspec.Struct, frozen=True, kw_only=True):
    """Describes one kind of executor to the rest of pxd.

    Its `package` has the functions `loader.load_runner`, `describe.describe` and `measure.measure`.
    """

    package: str
    title: str  # its name for people
    is_preferred_on: Callable[[Device], bool] | None = None
    """Makes it an addition to the kind that measures a node: on these devices it runs the models
    that it can. See `executor_per_model.py`."""
    uses_cpu_beside_gpus: bool = False  # whether it is fast enough there to do so unasked
    needs_torch: bool = True
    reads_mlx_weights: bool = True  # whether it can run the quantised copies that MLX makes
    for_one_model: bool = False  # whether a process that has described a model can run no other
    skips_layers: bool = True  # whether it supports `Engine.skip_to`
    gpu_overhead: int = 0  # bytes that it takes on a GPU beyond what `measure` finds with PyTorch
    expands_quantized: bool = False  # whether quantised weights take as much memory as plain ones
    offloads_experts: bool = False  # whether routed experts can stay in the memory of a GPU's host
    expands_float8: bool = False  # the same for 8-bit floating-point weights
    images_need: str = ""  # a distribution without which it takes no images
    encoders: tuple[str, ...] = ()
    """The `model_type`s that `encoder.check_encoder` and `load_encoder` of its package take."""


def _suits_sglang(device: Device) -> bool:
    # The variable is SGLang's own, without which it does not run on a CPU.
    return device.kind == "cuda" or os.environ.get("SGLANG_USE_CPU_ENGINE") == "1"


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
        offloads_experts=True,
        expands_float8=True,
        encoders=FAMILIES,
    ),
    "sglang": ExecutorKind(
        package="pxd.executors.sglang",
        title="SGLang",
        is_preferred_on=_suits_sglang,
        for_one_model=True,
        reads_mlx_weights=False,
        skips_layers=False,
        # An estimate: up to 512 MiB as the workspace of attention, 200 MiB of tables for a context
        # of 262,144, and the CUDA graphs.
        gpu_overhead=1 << 30,
    ),
}


class Backend:
    """Gives a worker process access to the code of one kind of executor.

    Each part is imported on first use: tensor libraries take seconds, and a worker needs only one
    part. Every method raises `ExecutorError` if the kind is not installed.
    """

    def __init__(self, kind: str) -> None:
        check_kind(kind)
        self.kind = kind

    def shard_engine(self, report: Report) -> "ShardEngine":
        """Like `engine`, for a rank of a group."""
        from pxd.executors.group.shard_engine import ShardEngine

        return ShardEngine(self._load("loader:load_runner"), report)

    def engine(self, report: Report = lambda _: None) -> "Engine":
        """Make an engine. It may call `report` from any thread, once for every finished copy."""
        from pxd.executors.engine import Engine

        return Engine(self._load("loader:load_runner"), report)

    def encoder_engine(self, spec: LoadSpec, progress: Progress) -> "EncoderEngine":
        """Load an encoder. Raises `ExecutorError`."""
        from pxd.executors.encoder_engine import EncoderEngine

        backend = self._for_encoder(Path(spec.path))
        return EncoderEngine(backend._load("encoder:load_encoder"), spec, progress)

    def _for_encoder(self, path: Path) -> "Backend":
        """This backend, or PyTorch's for the encoders that MLX has no code for."""
        from pxd.executors.checkpoints import open_checkpoint

        kind, family = KINDS[self.kind], open_checkpoint(path).architecture
        if family in kind.encoders:
            return self
        if not kind.encoders:
            raise ModelRefused(f"pxd runs no encoders on {kind.title}")
        if not with_torch():
            raise ModelRefused(
                f"{kind.title} has no code for {family} encoders, but PyTorch has: add it with "
                "`scripts/install torch`, then `pxd restart`"
            )
        return Backend("torch")

    def describe(self, path: Path, variant: ModelVariant = DEFAULT_VARIANT) -> ModelDescription:
        """Describe a model. Raises `ExecutorError` if no part of it could ever be loaded."""
        from pxd.executors.checkpoints import open_checkpoint
        from pxd.executors.encoder_files import describe_encoder, is_encoder

        if is_encoder(path):
            description = describe_encoder(path, open_checkpoint(path), variant)
            self._for_encoder(path)._load("encoder:check_encoder")(path)
            return description
        return cast(ModelDescription, self._load("describe:describe")(path, variant))

    def measure(self) -> Device:
        """Measure the device for one to two seconds."""
        return cast(Device, self._load("measure:measure")())

    def warning(self, spec: LoadSpec) -> str:
        """What looks damaged about weights that are loaded, whose files are still in memory."""
        from pxd.models.describe import describe_checkpoint
        from pxd.models.odd_weights import find_odd_weights

        directory = Path(spec.path)
        return find_odd_weights(directory, describe_checkpoint(directory), spec.start, spec.end)

    def _load(self, part: str) -> Any:
        module, _, name = part.partition(":")
        try:
            if self.kind == "torch":
                import_quickly("pxd.executors.torch.without_compiler").without_compiler()
            return getattr(import_quickly(f"{KINDS[self.kind].package}.{module}"), name)
        except (ImportError, ValueError, OSError) as error:
            raise ExecutorError(f"the {self.kind} executor cannot be used here: {error}") from error


def check_kind(kind: str) -> None:
    """Raises `ExecutorError` for an unknown kind."""
    if kind not in KINDS:
        raise ExecutorError(f"unknown executor kind {kind!r}; choose from {', '.join(KINDS)}")
