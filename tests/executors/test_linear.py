"""Linear layers in bfloat16 on processors that are slow at it."""

import pytest
import torch
from torch import nn
from transformers import LlamaConfig

from pxd.cluster.records import FastPath
from pxd.executors.fast_paths import fast_paths, forget_fast_paths
from pxd.executors.torch.cpu import linear as module
from pxd.executors.torch.cpu.linear import (
    CHUNK,
    DENSE_KERNEL,
    MIN_POSITIONS,
    KernelLinear,
    use_dense_kernel,
    use_linear,
)
from pxd.planning.working_memory import MIN_KERNEL_HIDDEN_SIZE


@pytest.mark.parametrize("bias", [False, True])
@pytest.mark.parametrize("outputs", [7, CHUNK // 64 + 5])
def test_results_are_those_of_pytorch_to_rounding_for_any_number_of_positions(
    outputs: int, bias: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_float32_is_faster", lambda _: True)
    torch.manual_seed(0)
    layer = nn.Linear(64, outputs, bias=bias, dtype=torch.bfloat16)
    inputs = torch.randn(1, 3 * MIN_POSITIONS, 64, dtype=torch.bfloat16)
    exact = nn.functional.linear(
        inputs.double(), layer.weight.double(), layer.bias.double() if bias else None
    )
    model = nn.Sequential(layer)
    use_linear(model)
    with torch.inference_mode():
        for count in (1, MIN_POSITIONS - 1, MIN_POSITIONS, 3 * MIN_POSITIONS):
            found = model(inputs[:, :count])
            assert found.dtype == torch.bfloat16
            # bfloat16 has 8 bits, so rounding once is off by 1 / 256 at most.
            torch.testing.assert_close(found.double(), exact[:, :count], rtol=1 / 250, atol=1e-5)


@pytest.mark.parametrize(
    ("processor", "size", "factor", "reasons"),
    [
        ("AVX2", MIN_KERNEL_HIDDEN_SIZE, 1, [""]),
        ("AVX2", MIN_KERNEL_HIDDEN_SIZE, 1.001, ["its products differ from PyTorch's"]),
        ("AVX2", 64, 1, []),
        ("AVX512", MIN_KERNEL_HIDDEN_SIZE, 1, []),
    ],
)
def test_the_kernel_is_used_where_it_pays_and_is_right(
    processor: str, size: int, factor: float, reasons: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    kernel = module._with_kernel
    monkeypatch.setattr(module, "_with_kernel", lambda rows, weight: factor * kernel(rows, weight))
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: processor)
    model = nn.Sequential(nn.Linear(size, 12), nn.Linear(12, 5)).bfloat16().requires_grad_(False)
    model.config = LlamaConfig(hidden_size=size)
    inputs = torch.randn(2, 3, size, dtype=torch.bfloat16)
    wanted = model(inputs)
    forget_fast_paths()
    use_linear(model)
    use_dense_kernel(model)
    assert fast_paths() == tuple(FastPath(DENSE_KERNEL, reason) for reason in reasons)
    assert [isinstance(layer, KernelLinear) for layer in model] == [reasons == [""], False]
    torch.testing.assert_close(model(inputs), wanted, rtol=0.02, atol=0.01)
