"""The fast paths for GPUs, on the stand-in for CUDA: their results, and how they fall back."""

import inspect
import sys
from collections.abc import Iterator
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

import mlx.core as mx
import numpy as np
import pytest

pytest.importorskip("torch")

import torch
from torch import nn
from transformers.integrations import hub_kernels
from transformers.models.qwen3_5 import modeling_qwen3_5
from transformers.models.qwen3_moe.modeling_qwen3_moe import Qwen3MoeConfig, Qwen3MoeExperts

from pxd.engine.blocks import BLOCK_TOKENS, blocks_for
from pxd.executors.runner import ForwardBatch
from pxd.executors.torch.attention import AttentionParams
from pxd.executors.torch.gpu.attention import EfficientAttention, FlashAttention, LayerKernel
from pxd.executors.torch.gpu.experts import GroupedExperts
from pxd.executors.torch.kv_cache import TorchKVCache
from pxd.executors.torch.packed_experts import PackedExperts
from pxd.executors.torch.packer import Packer
from pxd.executors.torch.paged_attention import PagedAttention
from pxd.executors.torch.repack import with_quantized
from pxd.weights.quant_config import mlx_config
from pxd.wire import Row, SamplingParams
from tests.executors.cuda_counts import load
from tests.executors.cuda_double import counts, pretend_cuda
from tests.executors.cuda_kernels import IMITATIONS
from tests.executors.narrow_models import make_narrow_models
from tests.executors.pipeline import Pipeline
from tests.executors.test_packed import InMemory

pytestmark = pytest.mark.slow

CUDA = torch.device("cuda", 0)
FORMATS = [(3, 32, "affine"), (4, 64, "affine"), (8, 128, "affine"), (4, 32, "mxfp4")]
EXPERTS, HYBRID, GPT_OSS = "small-moe-4bit:2", "qwen3.6-27b-4bit:4", "small-gpt-oss:2"


@pytest.fixture
def cuda() -> Iterator[None]:
    with pretend_cuda(), torch.inference_mode():
        yield


def quantized(shape: tuple[int, ...], bits: int, group: int, mode: str) -> tuple[Any, torch.Tensor]:
    """A weight that MLX has quantised, and the values that MLX takes it for."""
    values = mx.random.normal(shape, key=mx.random.key(sum(shape))) / 8
    parts = mx.quantize(values, group, bits, mode)
    exact = mx.dequantize(*parts, group_size=group, bits=bits, mode=mode).astype(mx.float32)
    names = ("0.weight", "0.scales", "0.biases")
    stored = dict(zip(names, map(InMemory, parts), strict=False))
    config = mlx_config({"bits": bits, "group_size": group, "mode": mode})
    [weight] = with_quantized(stored, config, torch.bfloat16).values()
    return weight, torch.from_numpy(np.array(exact))


def assert_rows_close(found: torch.Tensor, expected: torch.Tensor, limit: float = 0.02) -> None:
    assert ((found.cpu() - expected).norm(dim=-1) / expected.norm(dim=-1)).max() < limit


@pytest.mark.usefixtures("cuda")
@pytest.mark.parametrize("form", FORMATS)
def test_joined_weights_multiply_and_embed_as_mlx_stored_them(form: tuple[int, int, str]) -> None:
    (first, upper), (second, lower) = (quantized((rows, 256), *form) for rows in (48, 96))
    packer, exact = Packer(torch.bfloat16, CUDA, 1), torch.cat([upper, lower])
    weight: Any = packer.pack(first).joined([packer.pack(second)])
    for inputs in torch.randn(64, 256).split([1, 3, 60]):
        assert_rows_close(weight.linear(inputs.to(CUDA)), inputs @ exact.t())
    weight.put_into(table := nn.Embedding(144, 256))
    tokens = torch.tensor([[0, 47, 48], [63, 64, 143]])
    assert_rows_close(table(tokens.to(CUDA)), exact[tokens])


@pytest.mark.usefixtures("cuda")
@pytest.mark.parametrize("scratch_bytes", [1 << 21, 1 << 28])
@pytest.mark.parametrize("form", FORMATS[1:])
def test_each_token_goes_through_its_experts(
    form: tuple[int, int, str], scratch_bytes: int
) -> None:
    sizes = {"hidden_size": 128, "moe_intermediate_size": 128, "num_experts": 5}
    config = Qwen3MoeConfig(**sizes, experts_implementation="eager")
    plain, module = Qwen3MoeExperts(config), Qwen3MoeExperts(config)
    packer = Packer(torch.bfloat16, CUDA, scratch_bytes)
    for name, parameter in plain.named_parameters():
        stored, parameter[:] = quantized(tuple(parameter.shape), *form)
        experts = [packer.pack(stored.expert(number)) for number in range(5)]
        PackedExperts([experts], ()).put_into(module, name)
    grouped = GroupedExperts(module, packer.piece_bytes)
    for tokens in (1, 11, 50, 130):  # gathered, in pieces, one by one, and in groups
        hidden, weights = torch.randn(tokens, 128).bfloat16(), torch.rand(tokens, 2)
        chosen = torch.tensor([9, 0, 5, 4, 0.5]).expand(tokens, -1).multinomial(2)
        found = grouped(hidden.to(CUDA), chosen.to(CUDA), weights.to(CUDA))
        assert_rows_close(found, plain(hidden.float(), chosen, weights), 0.03)


@pytest.mark.usefixtures("cuda")
@pytest.mark.parametrize("kernel", [FlashAttention(), EfficientAttention(), None])
@pytest.mark.parametrize(
    ("window", "scratch_bytes", "has_sinks"),
    [(None, 1 << 28, False), (None, 1, True), (100, 1 << 20, True)],
)
def test_rows_attend_to_their_own_blocks(
    kernel: Any, window: int | None, scratch_bytes: int, has_sinks: bool
) -> None:
    """Decodes, draft tokens and chunks, with a shared prefix. All other slots hold NaN."""
    torch.manual_seed(0)
    rows = [Row(0, 700, 1, 0), Row(1, 150, 20, 0), Row(2, 126, 4, 0), Row(3, 0, 1, 0)]
    rows += [Row(4, 0, 70, 0), Row(5, 191, 1, 0)]
    tables = [[*range(2, 12), 0], [2, 3, 20], [15, 14, 13], [16], [18, 17], [2, 21, 22]]
    pools = torch.full((2, 24 * BLOCK_TOKENS, 2, 16), torch.nan).bfloat16()
    slots = [
        torch.arange(24 * BLOCK_TOKENS).view(24, -1)[table].flatten()[: row.position + row.count]
        for row, table in zip(rows, tables, strict=True)
    ]
    pools[:, torch.cat(slots).unique()] = torch.randn(
        2, len(torch.cat(slots).unique()), 2, 16
    ).bfloat16()
    cache = TorchKVCache({0: (2, 16, 16)}, blocks_for(1), torch.bfloat16, CUDA)
    cache.keys[0], cache.values[0] = pools.to(CUDA)
    batch = ForwardBatch.build(rows, tables)
    queries = torch.randn(len(batch.positions), 6, 16).bfloat16()
    sinks = 3 + torch.randn(6) if has_sinks else torch.full((6,), -torch.inf)
    kernels = {0: LayerKernel(kernel, window, True)} if kernel else {}
    params = AttentionParams(0.3, window, sinks=sinks.to(CUDA) if has_sinks else None)
    counts.clear()
    paged = PagedAttention(cache, batch, scratch_bytes, kernels)
    found = paged.attend(0, queries.to(CUDA).transpose(0, 1)[None], params).cpu()
    assert not counts["attention: math"]
    for token, (row, position) in enumerate(zip(batch.row_indices, batch.positions, strict=True)):
        seen = slots[row][: position + 1][-(window or 0) :]
        keys, values = pools[:, seen].float().repeat_interleave(3, dim=2)
        scores = 0.3 * torch.einsum("hd,mhd->mh", queries[token].float(), keys)
        shares = torch.cat([scores, sinks[None]]).softmax(0)[:-1]
        assert_rows_close(
            found[token].flatten(), torch.einsum("mh,mhd->hd", shares, values).flatten()
        )


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Path:
    make_narrow_models(directory := tmp_path_factory.mktemp("narrow"), EXPERTS, HYBRID, GPT_OSS)
    return directory


def logprobs(pipeline: Pipeline) -> list[float]:
    """Of the likeliest tokens after two chunks and a decode, for two requests."""
    asked = dict.fromkeys((0, 1), SamplingParams(temperature=0, logprobs=8))
    pipeline.step([(0, 0, range(60), 0), (1, 0, [5, 6], 0)], asked)
    pipeline.step([(0, 60, range(100, 110), 0)])
    results = pipeline.step([(0, 70, [7], 1), (1, 2, [8], 1)])
    return [value for result in results for _, value in result.logprobs.top]


def paths_off(pipeline: Pipeline) -> list[str]:
    return [path.name for path in pipeline.infos[0].fast_paths if path.reason]


@pytest.fixture(scope="module")
def of_mlx(models: Path) -> dict[str, list[float]]:
    names = EXPERTS, HYBRID, GPT_OSS
    return {name: logprobs(Pipeline.load(models / name, int(name[-1]))) for name in names}


@pytest.mark.parametrize(
    ("name", "broken", "off"),
    [
        (GPT_OSS, "", []),
        (HYBRID, "", ["kernels for recurrent layers"]),
        (EXPERTS, "", []),
        (EXPERTS, "_weight_int4pack_mm", ["4-bit kernel"]),
        (EXPERTS, "bitwise_xor", ["4-bit weights for many rows"]),
        (EXPERTS, "_flash_attention_forward", ["flash attention for heads of 16"]),
        (EXPERTS, "_fused_rms_norm", ["fused RMSNorm"]),
        (EXPERTS, "diagonal", ["experts in groups"]),
    ],
)
@pytest.mark.extended("small-moe")
def test_a_path_with_wrong_results_is_left_and_reported(
    models: Path,
    of_mlx: dict[str, list[float]],
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    broken: str,
    off: list[str],
) -> None:
    def wrong(*args: Any, **kwargs: Any) -> Any:
        found = right(*args, **kwargs)
        return (found[0] * 2, *found[1:]) if isinstance(found, tuple) else found * 2

    if broken:
        right = IMITATIONS.get(broken) or getattr(torch.ops.aten, broken)
        monkeypatch.setitem(IMITATIONS, broken, wrong)
    with pretend_cuda():
        pipeline = load(models / name)
        assert paths_off(pipeline) == off
        assert logprobs(pipeline) == pytest.approx(of_mlx[name], abs=0.06)


@pytest.mark.parametrize(("factor", "off"), [(1, []), (-1, ["kernels of fla"])])
def test_a_librarys_recurrent_kernel_is_used_only_if_it_is_right(
    models: Path, monkeypatch: pytest.MonkeyPatch, factor: int, off: list[str]
) -> None:
    plain, calls = modeling_qwen3_5.torch_recurrent_gated_delta_rule, []

    def kernel(*args: Any, **kwargs: Any) -> Any:
        output, state = plain(*args, **kwargs)
        calls.append(output)
        return factor * output, state

    kernel.__signature__ = inspect.signature(plain)  # type: ignore[attr-defined]
    library: Any = ModuleType("fla")
    library.__spec__, library.decode = ModuleSpec("fla", None), kernel
    monkeypatch.setitem(sys.modules, "fla", library)
    wrapped = hub_kernels.use_kernel_func_from_hub_with_fallback("decode", "fla")(plain)
    monkeypatch.setattr(modeling_qwen3_5, "torch_recurrent_gated_delta_rule", wrapped)
    with pretend_cuda():
        pipeline = load(models / HYBRID)
        calls.clear()
        pipeline.generate([1, 2, 3], 1)
    assert paths_off(pipeline) == off
    assert bool(calls) == (not off)
