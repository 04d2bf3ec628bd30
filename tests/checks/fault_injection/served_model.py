"""Prepares the model that a cluster under test serves."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from pxd.cluster.records import Device
from pxd.control.inputs import stage_overhead
from pxd.memory_budget import DAEMON_BYTES
from pxd.models.describe import describe_files
from pxd.models.hub.hugging_face import DEMO_DIRECTORY
from pxd.models.read_cost import read_cost
from pxd.planning.capacity import StageSizes
from pxd.planning.context import make_plan_settings
from tests.checks.bench.float32 import copy_in_float32

BUNDLED = "demo"
BUNDLED_COPY = "demo-float32"


class ServedModel(msgspec.Struct, frozen=True):
    """`name` as `pxd start --model` takes it. By default, the bundled model. With `ring`, the nodes
    trust their link, so groups on MLX use its ring."""

    name: str = BUNDLED
    layers: int = 8
    executor: str = "mlx"
    ring: bool = False

    def min_memory_gib(self, device: Device) -> float:
        """Just enough for one node to serve it with its whole context, as any pipeline must."""
        cost = read_cost(DEMO_DIRECTORY if self.name == BUNDLED else Path(self.name))
        settings = make_plan_settings(cost)
        kv = StageSizes(cost, settings.max_kv_tokens).min_kv_bytes(0, cost.layers)
        fixed = DAEMON_BYTES + stage_overhead(device, cost) + settings.working_bytes
        return (fixed + 1.1 * (cost.total_bytes + kv)) / (1 << 30)

    def part(self, eighths: int) -> int:
        """So many eighths of the layers, rounded up."""
        return -(-eighths * self.layers // 8)


@contextmanager
def served(
    model: Path | None, executor: str, *, groups: bool = False, ring: bool = False
) -> Iterator[ServedModel]:
    """Serve a temporary copy in float32: at lower precision, near ties between tokens depend on the
    batch size. The bundled model's completions have no near ties, but `groups` round them otherwise
    than the node that goes on alone."""
    if model is None and not groups:
        yield ServedModel(executor=executor)
        return
    with TemporaryDirectory(prefix="pxd-model-") as root:
        source = model.resolve() if model else DEMO_DIRECTORY
        copy = copy_in_float32(source, Path(root) / (source.name if model else BUNDLED_COPY))
        yield ServedModel(str(copy), describe_files(copy).layers, executor, ring)
