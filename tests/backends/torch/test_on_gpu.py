"""PyTorch on the stand-in for CUDA: no tensor is left on the host, and results are the same."""

from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from pxd.backends.torch.attention import AttentionParams
from pxd.backends.torch.device import choose_device
from pxd.backends.torch.kv_cache import KVShape, TorchKVCache
from pxd.backends.torch.paged_attention import PagedAttention
from pxd.executors.protocol import GpuUnusable
from pxd.executors.unusable_gpu import is_gpu_too_old
from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for
from pxd.wire import Row
from pxd.worker.runner import ForwardBatch
from tests.backends.rewritten import scores
from tests.backends.torch.cuda_double import CUDA, pretend_cuda
from tests.support.torch_models import make_torch_model

pytestmark = pytest.mark.slow


@pytest.fixture
def cuda() -> Iterator[None]:
    with pretend_cuda(), torch.inference_mode():
        yield


@pytest.mark.usefixtures("cuda")
@pytest.mark.parametrize(
    ("window", "scratch_bytes", "has_sinks"),
    [(None, 1 << 28, False), (None, 1, True), (100, 1 << 20, True)],
)
def test_paged_attention_matches_dense_attention_on_simulated_cuda(
    window: int | None, scratch_bytes: int, has_sinks: bool
) -> None:
    """Decodes, draft tokens and chunks, with a shared prefix. All other slots hold NaN."""
    torch.manual_seed(0)
    rows = [Row(0, 700, 1, 0), Row(1, 150, 20, 0), Row(2, 126, 4, 0), Row(3, 0, 1, 0)]
    rows += [Row(4, 0, 70, 0), Row(5, 191, 1, 0)]
    tables = [[*range(2, 12), 0], [2, 3, 20], [15, 14, 13], [16], [18, 17], [2, 21, 22]]
    pools = torch.full((2, 24 * BLOCK_TOKENS, 2, 16), torch.nan).bfloat16()
    slots = [
        torch.arange(24 * BLOCK_TOKENS)
        .view(24, -1)[table]
        .flatten()[: row.position + row.num_tokens]
        for row, table in zip(rows, tables, strict=True)
    ]
    pools[:, torch.cat(slots).unique()] = torch.randn(
        2, len(torch.cat(slots).unique()), 2, 16
    ).bfloat16()
    cache = TorchKVCache({0: KVShape(2, 16, 16)}, blocks_for(1), torch.bfloat16, CUDA)
    cache.keys[0], cache.values[0] = pools.to(CUDA)
    batch = ForwardBatch.build(rows, tables)
    queries = torch.randn(len(batch.positions), 6, 16).bfloat16()
    sinks = 3 + torch.randn(6) if has_sinks else torch.full((6,), -torch.inf)
    params = AttentionParams(0.3, window, sinks=sinks.to(CUDA) if has_sinks else None)
    paged = PagedAttention(cache, batch, scratch_bytes)
    found = paged.attend(0, queries.to(CUDA).transpose(0, 1)[None], params).cpu()
    for token, (row, position) in enumerate(zip(batch.row_indices, batch.positions, strict=True)):
        seen = slots[row][: position + 1][-(window or 0) :]
        keys, values = pools[:, seen].float().repeat_interleave(3, dim=2)
        scores = 0.3 * torch.einsum("hd,mhd->mh", queries[token].float(), keys)
        shares = torch.cat([scores, sinks[None]]).softmax(0)[:-1]
        wanted = torch.einsum("mh,mhd->hd", shares, values)
        assert (found[token] - wanted).norm() < 0.02 * wanted.norm()


@pytest.mark.parametrize("architecture", ["gpt_oss", "qwen3_5", "qwen3_moe"])
def test_moe_and_recurrent_models_match_cpu_on_simulated_cuda(
    architecture: str, tmp_path: Path
) -> None:
    path = make_torch_model(architecture, tmp_path)
    wanted = scores(path, ["torch"], [])
    with pretend_cuda():
        assert scores(path, ["torch"], []) == pytest.approx(wanted, abs=2e-3)


@pytest.mark.usefixtures("cuda")
def test_a_card_before_turing_is_refused_by_name(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (6, 1))
    with pytest.raises(GpuUnusable) as refusal:
        choose_device()
    assert is_gpu_too_old(str(refusal.value))
