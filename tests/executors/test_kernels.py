"""The compiled kernels for CPUs give the results of PyTorch's plain operations."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from pxd.engine.blocks import blocks_for
from pxd.executors.runner import ForwardBatch
from pxd.executors.torch.attention import AttentionParams
from pxd.executors.torch.cpu.kernels.compiler import kernel
from pxd.executors.torch.cpu.kernels.dense import DenseMatrix
from pxd.executors.torch.cpu.kernels.layer_parts import attend, silu_and_mul
from pxd.executors.torch.kv_cache import TorchKVCache
from pxd.executors.torch.paged_attention import PagedAttention
from pxd.wire import Row

CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def three_threads():
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    torch.manual_seed(0)
    yield
    torch.set_num_threads(before)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
@pytest.mark.parametrize("outputs", [1, 2, 3, 1000])
def test_products_by_16_bits_are_exact_and_the_same_in_any_batch(outputs, dtype) -> None:
    weight = (torch.randn(outputs, 200) * torch.logspace(1, -6, outputs)[:, None]).to(dtype)
    ours, inputs = DenseMatrix(weight), torch.randn(11, 200).numpy()
    found, wanted = ours.times(inputs), inputs @ weight.double().numpy().T
    assert (abs(found - wanted) <= 1e-5 * abs(wanted).max(axis=0)).all()
    torch.set_num_threads(1)
    for count in (0, 1, 6):
        np.testing.assert_array_equal(ours.times(inputs[:count]), found[:count])


def test_wrong_shapes_never_reach_compiled_code() -> None:
    weight = torch.ones(16, 24, dtype=torch.bfloat16)
    with pytest.raises(ValueError, match="24 inputs got 64"):
        DenseMatrix(weight).times(np.zeros((1, 64), np.float32))
    for wrong in (weight.float(), weight.t(), weight.view(32, 12)):
        with pytest.raises(ValueError, match="takes no"):
            DenseMatrix(wrong)


def test_swiglu_holds_for_any_gate() -> None:
    gates = torch.cat([torch.linspace(-120, 120, 997), torch.tensor([-1e6, 1e6, torch.nan])])
    gates, inner = gates.view(4, -1), torch.randn(4, 250)
    found = silu_and_mul(torch.cat([gates, inner], dim=1).numpy())
    np.testing.assert_allclose(found, F.silu(gates) * inner, rtol=2e-5, atol=1e-25)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
@pytest.mark.parametrize("window", [None, 20])
def test_attention_finds_each_requests_blocks(dtype, window) -> None:
    tables = torch.randperm(3 * blocks_for(200)).view(3, -1).tolist()
    ours, plain = (
        TorchKVCache({0: (2, 16, 16)}, 3 * blocks_for(200), kind, CPU)
        for kind in (dtype, torch.float32)
    )
    params = AttentionParams(0.3, window)
    for spans in ([(0, 150), (0, 1), (0, 33)], [(150, 1), (1, 4), (33, 1)]):
        rows = ForwardBatch.build([Row(n, *span, 0) for n, span in enumerate(spans)], tables)
        new = torch.randn(sum(count for _, count in spans), 10, 16)
        queries, keys, values = new[None].transpose(1, 2).split([6, 2, 2], dim=1)
        batch = PagedAttention(plain, rows)
        batch.update(keys.to(dtype).float(), values.to(dtype).float(), 0)
        found = attend(new.numpy(), PagedAttention(ours, rows), 0, params)
        np.testing.assert_allclose(found, batch.attend(0, queries, params), atol=1e-5)
    # A value that overflows fails the later positions of its request, too.
    new[2, -1, 3] = torch.tensor(torch.finfo(dtype).max) * 2
    found = attend(new.numpy(), PagedAttention(ours, rows), 0, params)
    assert np.isfinite(found).all(axis=(1, 2)).tolist() == [True, True, False, False, False, True]


def test_a_kernel_is_compiled_although_its_cache_is_damaged(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("numba.core.config.CACHE_DIR", str(tmp_path))
    for _ in range(2):
        assert kernel("(i8,)")(lambda number: 2 * number)(4) == 8
        [index] = tmp_path.rglob("*.nbi")
        index.write_bytes(b"damaged")
