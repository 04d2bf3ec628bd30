"""MLX's quantised products on a CPU are rounded once, not after every addition."""

import mlx.core as mx
import mlx.nn as nn
import pytest
from mlx_lm.models.switch_layers import QuantizedSwitchLinear

from pxd.backends.mlx.cpu_quantized import multiply_in_float32


@pytest.mark.parametrize("experts", [False, True])
def test_multiply_in_float32_keeps_error_within_bfloat16_rounding(experts: bool) -> None:
    layer = QuantizedSwitchLinear(1024, 64, 3) if experts else nn.QuantizedLinear(1024, 64)
    layer.set_dtype(mx.bfloat16)
    x = mx.random.normal((2, 1, 1024)).astype(mx.bfloat16)
    chosen = [mx.array([2, 0])] if experts else []
    exact = layer(x.astype(mx.float32), *chosen)
    multiply_in_float32(layer, mx.bfloat16)
    found = layer(x, *chosen)
    assert found.dtype == mx.bfloat16
    assert mx.linalg.norm(found - exact).item() < 0.004 * mx.linalg.norm(exact).item()
