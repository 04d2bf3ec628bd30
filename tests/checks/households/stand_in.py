"""Writes a small stand-in for a catalog model, and shrinks a household's GPUs to match.

A stand-in has the real model's depth, widths, caches, vocabulary and chat template, but few bits
and few experts. Each GPU loses the memory that these weights save, so the KV cache and the working
memory are as tight as with the real model.
"""

from pathlib import Path
from typing import Any, NamedTuple

from pxd.control.inputs import inputs_from_records
from pxd.planning.capacity import StageSizes, overhead_bytes
from pxd.planning.model import AGENT_CONTEXT, Layout, ModelCost
from pxd.views.status_types import Recommendation
from scripts.packaging.llama_cpp_source import llama_cpp_source
from tests.checks.households.computer import Computer, Failure, GpuSetup
from tests.executors.llama_cpp.tiny_vision import write_projector
from tests.models.gguf_files import split_gguf
from tests.simulated_card.shapes import ModelShape, write_sparse_gguf

MAX_PART_BYTES = 50 * 10**9
"""The hub's limit for one file."""
TEMPLATES = {
    "qwen35": "Qwen3.5-4B",
    "qwen35moe": "Qwen3.5-4B",
    "gemma4": "google-gemma-4-31B-it",
    "gpt-oss": "openai-gpt-oss-120b",
    "deepseek4": "deepseek-ai-DeepSeek-V4-Flash-0731",
}
PROJECTORS = {"qwen35": "qwen3vl_merger", "qwen35moe": "qwen3vl_merger", "gemma4": "gemma4v"}


class Stage(NamedTuple):
    computer: str
    is_cpu: bool
    start: int
    end: int
    host_layers: int

    @property
    def num_layers(self) -> int:
        return self.end - self.start

    def __str__(self) -> str:
        offloaded = f" ({self.host_layers} in RAM)" if self.host_layers else ""
        return f"{self.num_layers}{offloaded}"


class Forecast:
    """The output of `pxd plan --json`. `names` maps peer ids to the computers' names."""

    def __init__(self, report: dict[str, Any], names: dict[str, str]) -> None:
        self.context: int = report["context"]
        self.has_vision = report["model"]["vision"] is not None
        self.stages: list[Stage] = []
        layout = report["layouts"][0]
        self.layout = Layout(layout["batch"], layout["requests"], layout["snapshots"])
        estimates = report["predicted"]["pipelines"][0]["stages"]
        for placed, estimate in zip(report["pipelines"][0], estimates, strict=True):
            stage = Stage(
                computer=names[placed["node"]],
                is_cpu=placed.get("device") == "cpu",
                start=placed["start"],
                end=placed["end"],
                host_layers=estimate["host_layers"],
            )
            self.stages.append(stage)


def write_repository(model: Recommendation, shape: ModelShape, directory: Path) -> Path:
    """Lay out a repository as Unsloth does, and return the model's first file.

    A model above the hub's limit has a folder of parts, of which the first holds no tensors.
    """
    repository, _, quantization = model.repository.partition(":")
    stem = Path(repository).name.removesuffix("-GGUF")
    template = llama_cpp_source() / "models/templates" / f"{TEMPLATES[shape.architecture]}.jinja"
    is_split = model.size > MAX_PART_BYTES
    folder = directory / quantization if is_split else directory
    file = write_sparse_gguf(shape, folder / f"{stem}-{quantization}.gguf", template.read_text())
    if model.vision:
        write_projector(PROJECTORS[shape.architecture], directory / "mmproj-F16.gguf", shape.width)
    (directory / "README.md").write_text(f"A stand-in for {repository}.\n")
    return split_gguf(file, 2 + model.size // MAX_PART_BYTES) if is_split else file


def shrink_gpu(
    computer: Computer, forecast: Forecast, real: ModelCost, stand_in: ModelCost
) -> GpuSetup:
    """Return the GPU on which the stand-in gets the stage that `forecast` gives the real model."""
    kind = computer.gpu.memory_kind
    context = min(AGENT_CONTEXT, forecast.context)
    real_sizes = StageSizes(real, context).with_layout(forecast.layout, kind)
    small_sizes = StageSizes(stand_in, context).with_layout(forecast.layout, kind)
    stages = [stage for stage in forecast.stages if stage.computer == computer.name]
    if not stages:
        # It stays free to take as many layers as it could hold of the real model.
        max_layers = real.layers * computer.gpu.offer // real.total_bytes
        return GpuSetup(computer.gpu.offer, max(1, max_layers))

    if any(stage.is_cpu for stage in stages):
        raise Failure(
            f"the plan gives layers to the CPU of {computer.name}, which is not simulated"
        )
    [stage] = stages
    small_bytes = small_sizes.resident_bytes(stage.start, stage.end, 1.0, stage.host_layers)
    small_bytes += small_sizes.min_kv_bytes(stage.start, stage.end)
    if stage.host_layers:
        # Any spare memory would hold many layers of such small experts. Leave half of one.
        inputs = inputs_from_records("", stand_in, [computer.record])
        offer = overhead_bytes(inputs.offers[0], inputs.settings) + small_bytes
        offer += small_sizes.expert_bytes(stage.start, 1) // 2
    else:
        offer = (
            computer.gpu.offer
            - real_sizes.resident_bytes(stage.start, stage.end, 1.0)
            - real_sizes.min_kv_bytes(stage.start, stage.end)
            + small_bytes
        )
    # Likewise, spare memory would hold the other stages' layers.
    return GpuSetup(offer, max_layers=stage.num_layers)
