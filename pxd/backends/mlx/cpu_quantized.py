"""Computes MLX's quantized matrix products in float32 on a CPU.

In 16 bits, MLX 0.32 rounds after every addition there. A product in bfloat16 is then 3 % off and
takes ten times as long; in float16 it takes forty times as long.

Each quantized module gets a subclass of its own class that converts its inputs.
"""

from functools import cache
from typing import Any

import mlx.core as mx
import mlx.nn as nn

_STACKED = ("QuantizedSwitchLinear", "QuantizedMultiLinear")
"""mlx-lm and mlx-vlm each have classes of these names."""


def multiply_in_float32(model: nn.Module, dtype: mx.Dtype) -> None:
    """Patch the quantized layers of a model that computes in `dtype`. Logits stay in float32."""
    for name, module in model.named_modules():
        if isinstance(module, nn.QuantizedEmbedding):
            module.__class__ = _float32_embedding_class(module.__class__, dtype)
        elif isinstance(module, nn.QuantizedLinear) or type(module).__name__ in _STACKED:
            module.__class__ = _float32_linear_class(module.__class__, name.endswith("lm_head"))


@cache
def _float32_linear_class(base: Any, is_lm_head: bool) -> type:
    class InFloat32(base):
        def __call__(self, x: mx.array, *args: Any, **kwargs: Any) -> mx.array:
            output = super().__call__(x.astype(mx.float32), *args, **kwargs)
            return output if is_lm_head else output.astype(x.dtype)

    return InFloat32


@cache
def _float32_embedding_class(base: Any, dtype: mx.Dtype) -> type:
    class InFloat32(base):
        def __call__(self, tokens: mx.array) -> mx.array:
            return super().__call__(tokens).astype(dtype)  # Its scales may have another type.

        def as_linear(self, x: mx.array) -> mx.array:
            """Compute logits, for a model whose `lm_head` is tied to the embedding."""
            return super().as_linear(x.astype(mx.float32))

    return InFloat32
