"""Runs the PyTorch executor on the stand-in for CUDA, and prints what each kind of step costs.

python -m tests.executors.cuda_counts                  the table in the executors' README
python -m tests.executors.cuda_counts MODEL...         names in narrow_models.py, or directories
python -m tests.executors.cuda_counts --kernels MODEL  also each kernel and each wait
"""

import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.runner import ForwardBatch
from pxd.executors.torch.packed import packed_in
from pxd.models.describe import describe_files
from pxd.weights.safetensors import read_header
from pxd.wire import Row, SamplingParams, Tensor
from tests.executors.cuda_double import counts, pretend_cuda
from tests.executors.narrow_models import MODELS, make_narrow_models
from tests.executors.pipeline import Pipeline

PROMPT = [7 * place % 200 for place in range(128)]
SAMPLED = SamplingParams(temperature=0.7, top_k=20, top_p=0.8)
TABLE = ("qwen3-30b-a3b-4bit", "qwen3-8b-4bit", "qwen3.6-27b-4bit", "gpt-oss-20b")


def load(path: Path, *cuts: int) -> Pipeline:
    """Call this inside `pretend_cuda`."""
    return Pipeline.load(path, describe_files(path).layers, cuts, kinds=["torch"])


def count_steps(pipeline: Pipeline) -> Iterator[tuple[str, Counter[str]]]:
    """Run each kind of step, and yield its name and its counts."""

    def counted(*step: Any) -> Counter[str]:
        counts.clear()
        pipeline.step(*step)
        return counts.copy()

    others = range(1, 9)
    yield "first chunk, 64 tokens", counted([(0, 0, PROMPT[:64], 0)])
    yield "later chunk, 63 tokens", counted([(0, 64, PROMPT[64:127], 0)])
    yield "a token", counted([(0, 127, PROMPT[127:], 1)])
    pipeline.step([(n, 0, PROMPT[n : n + 3], 0) for n in others], dict.fromkeys(others, SAMPLED))
    yield "a token, top-k and top-p", counted([(1, 3, [9], 1)])
    yield "a token, scattered blocks", counted([(0, 128, [9], 1)])
    yield "8 requests, top-k and top-p", counted([(n, 3 + (n == 1), [n], 1) for n in others])


def copied_context(pipeline: Pipeline, requests: int = 8, positions: int = 16384) -> float:
    """The bytes that a decode writes, as a share of its requests' KV, if no two blocks of a request
    are neighbours. The model must have no state."""
    runner: Any = pipeline.engines[0].runner
    cache, each = runner.kv_cache, positions // BLOCK_TOKENS
    cache.reserve(requests * each)
    for pool in (*cache.keys.values(), *cache.values.values()):
        pool.zero_()
    rows = [Row(request, positions - 1, 1, 1) for request in range(requests)]
    tables = np.arange(requests * each).reshape(each, requests).T.tolist()
    counts.clear()
    runner.forward(
        ForwardBatch.build(rows, tables, Tensor("i32", (requests,)), bytes(4 * requests))
    )
    return counts["bytes"] / int(requests * each * cache.block_format().nbytes)


def weights_of(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """All weights in memory, by name, in their own shapes and dtypes. Buffers are left out: models
    may change them."""
    weights: dict[str, torch.Tensor] = dict(model.named_parameters())
    for name, module in model.named_modules():
        if not any(module.children()) or hasattr(module, "packed_weights"):
            parts = (part for weight in packed_in(module) for part in weight.in_memory())
            weights |= {f"{name}.packed.{number}": part for number, part in enumerate(parts)}
    return {
        name: tensor for name, tensor in weights.items() if tensor.numel() and not tensor.is_meta
    }


def memory_share(pipeline: Pipeline, path: Path) -> float:
    """What the weights take on the GPU, as a multiple of their files."""
    runner: Any = pipeline.engines[0].runner
    stored = (one for file in path.glob("*.safetensors") for one in read_header(file).values())
    held = {one.data_ptr(): one.nbytes for one in weights_of(runner.stage.model).values()}
    return sum(held.values()) / sum(one.nbytes for one in stored)


def _print(path: Path, details: bool) -> None:
    pipeline = load(path)
    print(f"{path.name:32}kernels  waits  attention  rows of the 4-bit kernel")
    for step, found in count_steps(pipeline):
        kinds = "+".join(name.split()[1] for name in found if name.startswith("attention:"))
        rows = found["max rows of the 4-bit kernel"] or "-"
        print(f"  {step:30}{found['kernels']:7}{found['waits']:7}  {kinds:11}{rows}")
        for name, count in found.most_common() if details else ():
            if name.startswith(("kernel:", "wait:")):
                print(f"{count:12} {name}")
    print(f"  weights take {memory_share(pipeline, path):.2f} times their files")
    if not pipeline.infos[0].capabilities.state_blocks:
        share = copied_context(pipeline)
        print(f"  8 requests of 16,384 positions write {share:.0%} of the size of their KV")
    for each in pipeline.infos[0].fast_paths:
        print(f"  without {each.name}: {each.reason}" if each.reason else f"  with {each.name}")


def main(names: list[str], details: bool) -> None:
    with tempfile.TemporaryDirectory() as directory:
        narrow = [name for name in names if name.partition(":")[0] in MODELS]
        make_narrow_models(Path(directory), *narrow)
        for name in names:
            with pretend_cuda():
                _print(Path(directory, name) if name in narrow else Path(name), details)


if __name__ == "__main__":
    main(
        [name for name in sys.argv[1:] if name != "--kernels"] or [*TABLE], "--kernels" in sys.argv
    )
