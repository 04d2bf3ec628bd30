"""Splits large matrix products among several CPU cores.

On a CPU, MLX runs each stream, and each matrix product, in one thread. So weights are divided by
output rows into parts, each for its own stream. Every value still comes from the same operations
in the same order, only sooner. Other operations and GPUs are left alone.
"""

import functools
import os
from collections.abc import Callable, Sequence
from typing import Any

import mlx.core as mx
import mlx.nn as nn

MAX_STREAMS = 16
ALIGNED = 32
"""Parts begin at multiples of this, so that kernels handle the same remainders as without parts."""

MIN_PART = 1 << 16
"""Multiplications per part. With fewer, handing it to another thread takes longer than it saves."""

WIDTH = "256"
"""MLX schedules operations breadth first while at most this many are ready (default 20). Beyond
that it goes depth first, which runs one stream after the other."""

if mx.default_device().type == mx.DeviceType.cpu:
    # MLX reads this when it first computes: perhaps to describe a model, before there are streams.
    os.environ.setdefault("MLX_BFS_MAX_WIDTH", WIDTH)

Product = Callable[[mx.array, mx.Stream], mx.array]


@functools.cache
def make_streams() -> tuple[mx.Stream, ...]:
    """The streams of the default device that compute in parallel; at least one."""
    device = mx.default_device()
    first = mx.default_stream(device)
    if device.type != mx.DeviceType.cpu:
        return (first,)
    return first, *(mx.new_stream(device) for _ in range(min(_cores(), MAX_STREAMS) - 1))


def _cores() -> int:
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


class _Parts:
    """A matrix of `size` weights, split into products that each run on one stream."""

    def __init__(
        self, products: Sequence[Product], streams: Sequence[mx.Stream], size: int
    ) -> None:
        self._products = list(zip(products, streams, strict=False))
        self._min_rows = -(-len(products) * MIN_PART // size)

    def is_worthwhile(self, x: mx.array) -> bool:
        """Whether ``(..., inputs)`` has enough rows to make dividing the work worthwhile."""
        return x.size >= self._min_rows * x.shape[-1]

    def __call__(self, x: mx.array) -> mx.array:
        return mx.concatenate([product(x, stream) for product, stream in self._products], axis=-1)


def _parallel(kind: type, product: str) -> type:
    """Subclass `kind` so that the method `product` divides the work where that pays."""
    undivided = getattr(kind, product)

    def divided(self: Any, x: mx.array) -> mx.array:
        return self._parts(x) if self._parts.is_worthwhile(x) else undivided(self, x)

    return type(f"Wide{kind.__name__}", (kind,), {product: divided})


_PARALLEL = {
    nn.Linear: _parallel(nn.Linear, "__call__"),
    nn.QuantizedLinear: _parallel(nn.QuantizedLinear, "__call__"),
    nn.Embedding: _parallel(nn.Embedding, "as_linear"),
    nn.QuantizedEmbedding: _parallel(nn.QuantizedEmbedding, "as_linear"),
}


def parallelize_matmuls(model: nn.Module, streams: Sequence[mx.Stream]) -> None:
    """Divide the model's matrix products among several streams. No weight is copied."""
    for module in model.modules():
        parallel = _PARALLEL.get(type(module))
        if parallel is None:
            continue
        outputs, size = module.weight.shape[0], _size(module)
        count = min(len(streams), outputs // ALIGNED, max(2, size // MIN_PART))
        if count < 2:
            continue
        step = -(-outputs // (count * ALIGNED)) * ALIGNED
        products = [_product(module, begin, begin + step) for begin in range(0, outputs, step)]
        module._parts = _Parts(products, streams, size)
        module.__class__ = parallel


def _size(module: Any) -> int:
    """The number of weights in a matrix, packed or not."""
    packed = getattr(module, "bits", 0)
    return int(module.weight.size * 32 // packed if packed else module.weight.size)


def _product(module: Any, begin: int, end: int) -> Product:
    """The module's own computation, limited to the outputs [begin, end) of each row.

    Nothing is evaluated, because a stage does not need all of its model's weights.
    """
    weight = module.weight[begin:end]
    bias = module.get("bias")
    bias = bias[begin:end] if bias is not None else None
    if isinstance(module, (nn.QuantizedLinear, nn.QuantizedEmbedding)):
        scales = module.scales[begin:end]
        offsets = module.get("biases")
        offsets = offsets[begin:end] if offsets is not None else None
        packing = {"group_size": module.group_size, "bits": module.bits, "mode": module.mode}

        def quantized(x: mx.array, stream: mx.Stream) -> mx.array:
            y = mx.quantized_matmul(x, weight, scales, offsets, True, **packing, stream=stream)
            return y if bias is None else mx.add(y, bias, stream=stream)

        return quantized
    weight = weight.T

    def plain(x: mx.array, stream: mx.Stream) -> mx.array:
        if bias is None:
            return mx.matmul(x, weight, stream=stream)
        return mx.addmm(bias, x, weight, stream=stream)

    return plain
