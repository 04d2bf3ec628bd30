"""Models whose weights are stored in another way, and what engines make of them."""

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file

from pxd.request_options import SamplingParams
from tests.backends.pipeline import Pipeline

LAYERS = 6
PROMPT = list(range(5, 40))
Tensors = dict[str, Any]


def random(*shape: int, seed: int = 0) -> Any:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def scores(path: Path, kinds: list[str], cuts: list[int], layers: int = LAYERS) -> dict[int, float]:
    """Log probabilities of the likeliest tokens behind the prompt."""
    return scores_of(Pipeline.load(path, layers, cuts, kinds=kinds))


def scores_of(pipeline: Pipeline) -> dict[int, float]:
    wanted = {1: SamplingParams(temperature=0, logprobs=20)}
    pipeline.prefill(1, PROMPT, chunk=20, samplings=wanted)
    [sampled] = pipeline.step([(1, len(PROMPT) - 1, PROMPT[-1:], True)])
    return dict(sampled.logprobs.top)


def save_changed(
    path: Path,
    change: Callable[[str, Any], Tensors],
    said: Any,
    to: Path,
    which: str = r"_proj\.weight$",
) -> Path:
    """The model in `path` with each weight that matches `which` as `change` makes it and `said` of
    its weights."""
    shutil.copytree(path, to)
    tensors: Tensors = {}
    for name, tensor in load_file(path / "model.safetensors").items():
        module = name.removesuffix(".weight")
        tensors |= change(module, tensor) if re.search(which, name) else {name: tensor}
    save_file(
        {name: t.clone(memory_format=torch.contiguous_format) for name, t in tensors.items()},
        to / "model.safetensors",
    )
    config = json.loads((path / "config.json").read_text())
    if said:
        config["quantization_config" if "quant_method" in said else "quantization"] = said
    (to / "config.json").write_text(json.dumps(config))
    return to
