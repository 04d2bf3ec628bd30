"""Linear layers in bfloat16 on processors that are slow at it."""

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from pxd.backends.torch import linear as module
from pxd.backends.torch.linear import (
    CHUNK_ELEMENTS,
    MIN_POSITIONS,
    patch_linear_layers,
)


@pytest.mark.parametrize("bias", [False, True])
@pytest.mark.parametrize("outputs", [7, CHUNK_ELEMENTS // 64 + 5])
def test_patched_linear_is_exact_to_bfloat16_rounding_at_any_length(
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
    patch_linear_layers(model)
    with torch.inference_mode():
        for count in (1, MIN_POSITIONS - 1, MIN_POSITIONS, 3 * MIN_POSITIONS):
            found = model(inputs[:, :count])
            assert found.dtype == torch.bfloat16
            # bfloat16 has 8 bits, so rounding once is off by 1 / 256 at most.
            torch.testing.assert_close(found.double(), exact[:, :count], rtol=1 / 250, atol=1e-5)
