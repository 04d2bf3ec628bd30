"""Routed experts in the host's memory, beside a test double of a GPU."""

from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

from pxd.executors.mlx.quantize import quantize
from pxd.executors.protocol import LoadSpec
from tests.executors.cuda_counts import weights_of
from tests.executors.cuda_double import pretend_cuda
from tests.executors.families import FAMILIES, LAYERS, Reference
from tests.executors.pipeline import Pipeline, new_engine

pytestmark = pytest.mark.slow

PROMPT = list(range(40, 60))


def load(path: Path, *stages: tuple[int, int, int]) -> Pipeline:
    """Each stage is its first layer, its end, and its `host_layers`."""
    engines = [new_engine("torch") for _ in stages]
    for engine, (start, end, host_layers) in zip(engines, stages, strict=True):
        spec = LoadSpec(
            path=str(path), start=start, end=end, kv_bytes=1 << 24, host_layers=host_layers
        )
        engine.load(spec, lambda _: None)
    return Pipeline(engines)


def on_the_host(pipeline: Pipeline) -> list[str]:
    runners: list[Any] = [engine.runner for engine in pipeline.engines]
    weights = (item for runner in runners for item in weights_of(runner.stage.model).items())
    return [name for name, weight in weights if not weight.is_cuda]


@pytest.mark.parametrize(("family", "bits"), [("Qwen3.5, 3.6 MoE", 0), ("Qwen3-Coder", 4)])
@pytest.mark.extended("Qwen3.5")
def test_experts_on_the_host_give_the_tokens_of_one_device(
    tmp_path: Path, family: str, bits: int
) -> None:
    path = Reference(FAMILIES[family], tmp_path / "model").path
    if bits:
        list(quantize(path, path := tmp_path / "quantized", bits))
    wanted = load(path, (0, LAYERS, 0)).generate(PROMPT, 6)
    with pretend_cuda():
        pipeline = load(path, (0, 3, 2), (3, LAYERS, 3))
        assert pipeline.generate(PROMPT, 6) == wanted
        names = on_the_host(pipeline)
    assert all(".experts." in name for name in names)
    assert {int(name.split("layers.")[1][0]) for name in names} == {0, 1, 3, 4, 5}
