"""Prepares the model that a cluster under test serves."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from pxd.cluster.records import LLAMA_CPP, Device
from pxd.control.inputs import stage_overhead
from pxd.doctor.full.models import write_tiny_model
from pxd.machine.memory_budget import DAEMON_BYTES
from pxd.models import DEMO_DIRECTORY
from pxd.models.describe import describe_files
from pxd.models.read_cost import read_cost
from pxd.planning.capacity import StageSizes
from pxd.planning.context import make_plan_settings
from pxd.planning.model import ModelCost
from pxd.store.importers.preview import preview
from tests.checks.bench.float32 import copy_in_float32

BUNDLED = "demo"
BUNDLED_COPY = "demo-float32"
BUNDLED_GGUF = "tiny-demo"


class ServedModel(msgspec.Struct, frozen=True):
    """`name` as `pxd start --model` takes it. By default, the bundled model."""

    name: str = BUNDLED
    layers: int = 8
    executor: str = "mlx"

    @property
    def short_name(self) -> str:
        return Path(self.name).name.removesuffix(".gguf")

    def min_memory_gib(self, device: Device) -> float:
        """Just enough for one node to serve it with its whole context, as any pipeline must."""
        cost = _read_cost(DEMO_DIRECTORY if self.name == BUNDLED else Path(self.name))
        settings = make_plan_settings(cost)
        kv = StageSizes(cost, settings.max_kv_tokens).min_kv_bytes(0, cost.layers)
        fixed = DAEMON_BYTES + stage_overhead(device, cost) + settings.working_bytes
        return (fixed + 1.1 * (cost.total_bytes + kv)) / (1 << 30)

    def part(self, eighths: int) -> int:
        """So many eighths of the layers, rounded up."""
        return -(-eighths * self.layers // 8)


def _read_cost(path: Path) -> ModelCost:
    if path.is_dir():
        return read_cost(path)
    with preview(path) as directory:
        return read_cost(directory)


def write_demo_gguf(directory: Path) -> Path:
    """Write the bundled model as a GGUF file, which pxd calls `BUNDLED_GGUF`."""
    return write_tiny_model(BUNDLED, 8, LLAMA_CPP, directory).path


@contextmanager
def served(model: Path | None, executor: str | None) -> Iterator[ServedModel]:
    """Serve a temporary copy in float32: at lower precision, near ties between tokens depend on the
    batch size. The bundled model's completions have no near ties.

    A GGUF file is served as it is. The default is llama.cpp, or MLX for safetensors.
    """
    needs_safetensors = model is not None and model.is_dir()
    executor = executor or ("mlx" if needs_safetensors else LLAMA_CPP)
    if model is None and executor != LLAMA_CPP:
        yield ServedModel(executor=executor)
        return
    with TemporaryDirectory(prefix="pxd-model-") as root:
        if executor == LLAMA_CPP:
            file = model.resolve() if model else write_demo_gguf(Path(root))
            # GGUF always runs on llama.cpp. The nodes keep MLX for the faults' other models.
            yield ServedModel(str(file), _read_cost(file).layers)
            return
        source = model.resolve() if model else DEMO_DIRECTORY
        copy = copy_in_float32(source, Path(root) / (source.name if model else BUNDLED_COPY))
        yield ServedModel(str(copy), describe_files(copy).layers, executor)
