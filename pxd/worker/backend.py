"""Lists the kinds of executor, and imports the chosen one inside its worker process.

A kind is a tensor library that can run a model's layers: llama.cpp, MLX, SGLang or PyTorch. Each
has a package with modules of the same names, such as `loader` and `describe`. An encoder is a model
for embeddings or reranking, which generates no text.
"""

from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.records import Device
from pxd.executors.environments import check_kind
from pxd.executors.protocol import ExecutorError, LoadSpec, ModelDescription, ModelRefused, Progress
from pxd.machine.install_advice import how_to_add
from pxd.machine.process.lean_imports import import_quickly
from pxd.model_options import DEFAULT_VARIANT, ModelVariant
from pxd.patches import unhide_torch
from pxd.worker.kv_cache.offload_thread import OffloadReporter

if TYPE_CHECKING:
    # Imported lazily, since a worker that describes or measures needs no engine.
    from pxd.worker.encoder_engine import EncoderEngine
    from pxd.worker.engine import Engine


class Backend:
    """Gives a worker process access to the code of one kind of executor.

    Each part is imported on first use: tensor libraries take seconds, and a worker needs only one
    part. Every method raises `ExecutorError` if the kind is not installed.
    """

    def __init__(self, kind: str) -> None:
        check_kind(kind)
        self.kind = kind

    def engine(self, report: OffloadReporter = lambda _: None) -> "Engine":
        """Make an engine. It may call `report` from any thread, once for every finished copy."""
        from pxd.worker.engine import Engine

        return Engine(self._import_from("loader", "load_runner"), report)

    def encoder_engine(self, spec: LoadSpec, progress: Progress) -> "EncoderEngine":
        """Load an encoder. Raises `ExecutorError`."""
        from pxd.worker.encoder_engine import EncoderEngine

        backend = self._choose_encoder_backend(Path(spec.path))
        return EncoderEngine(backend._import_from("encoder", "load_encoder"), spec, progress)

    def _choose_encoder_backend(self, path: Path) -> "Backend":
        """This backend, or PyTorch's for the encoders that MLX has no code for."""
        from pxd.worker.loading.model_files import open_files

        kind = EXECUTOR_KINDS[self.kind]
        files = open_files(path)
        family = files.architecture
        # `kind.encoders` lists the architectures that it can run. GGUF always stays with llama.cpp.
        if family in kind.encoders or files.format == "gguf":
            return self
        if not kind.encoders:
            raise ModelRefused(f"pxd runs no encoders on {kind.title}")
        # MLX's workers hide PyTorch from imports. Undo that, if PyTorch is installed.
        if not unhide_torch():
            raise ModelRefused(
                f"{kind.title} has no code for {family} encoders, but PyTorch has: "
                f"{how_to_add('torch')}, then run `pxd restart`"
            )
        return Backend("torch")

    def describe(self, path: Path, variant: ModelVariant = DEFAULT_VARIANT) -> ModelDescription:
        """Describe a model. Raises `ExecutorError` if no part of it could ever be loaded."""
        from pxd.worker.loading.encoder_files import describe_encoder, is_encoder
        from pxd.worker.loading.model_files import open_files

        if is_encoder(path):
            description = describe_encoder(path, open_files(path), variant)
            self._choose_encoder_backend(path)._import_from("encoder", "check_encoder")(path)
            return description
        return cast(ModelDescription, self._import_from("describe", "describe")(path, variant))

    def measure(self) -> Device:
        """Measure the device for one to two seconds."""
        return cast(Device, self._import_from("measure", "measure")())

    def free_gpu_memory(self) -> int:
        """Return the free bytes of the GPU. Only llama.cpp implements this."""
        return cast(int, self._import_from("measure", "free_gpu_memory")())

    def _import_from(self, module: str, name: str) -> Any:
        """Do `from <this backend's package>.<module> import <name>`."""
        try:
            if self.kind == "torch":
                import_quickly("torch")
                import_quickly("pxd.backends.torch.patches").skip_compiler_import()
            return getattr(import_quickly(f"{EXECUTOR_KINDS[self.kind].package}.{module}"), name)
        except (ImportError, ValueError, OSError) as error:
            raise ExecutorError(f"the {self.kind} engine cannot be used here: {error}") from error
