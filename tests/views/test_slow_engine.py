"""MLX on a CPU is named before a download."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from pxd.cluster.records import LLAMA_CPP, Device
from pxd.views.slow_engine import explain_slow_engine
from tests.store.home import MODEL, open_home


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "executor"), [("cpu", "mlx"), ("cpu", "torch"), ("metal", "mlx")])
async def test_pin_and_pull_warn_only_of_mlx_on_a_cpu(
    tmp_path: Path, kind: str, executor: str
) -> None:
    async with open_home(tmp_path) as home:
        home.upload()
        anna = home.anna
        device = Device(kind=kind, executors=(LLAMA_CPP, executor), memory=1 << 33, offer=1 << 33)
        anna.cluster.update(devices=(device,))
        notes: list[str] = []
        await anna.manager.choose(MODEL, notes)
        notes += (await anna.manager.pull(MODEL)).notes
        is_slow = (kind, executor) == ("cpu", "mlx")
        assert "".join(notes).count("`pxd search tiny GGUF`") == (2 if is_slow else 0)
        gguf = replace((await anna.manager.specs.describe(MODEL)).cost, gguf=True)
        assert not explain_slow_engine(MODEL, gguf, [anna.cluster.record])
