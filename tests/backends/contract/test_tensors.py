"""Arrays through the bytes of a frame and back."""

import math
from typing import Any

import mlx.core as mx
import numpy as np
import pytest

from pxd.backends.mlx import tensors as mlx_tensors
from pxd.executors.executor_choice import installed_kinds
from pxd.wire import Buffer, Tensor

DTYPES = {"bf16": mx.bfloat16, "f16": mx.float16, "f32": mx.float32}


@pytest.fixture(params=[kind for kind in installed_kinds() if kind != "llama.cpp"])
def kind(request: pytest.FixtureRequest) -> str:
    """Without llama.cpp and the toy backend, which send only float32."""
    return request.param


def bits(array: mx.array) -> bytes:
    return np.array(array.view(mx.uint8)).tobytes()


def to_wire(array: mx.array, kind: str) -> tuple[Tensor, memoryview]:
    if kind == "mlx":
        return mlx_tensors.to_wire(array)
    from pxd.backends.torch import tensors

    return tensors.to_wire(in_torch(array))


def from_wire(tensor: Tensor, body: Buffer, kind: str) -> mx.array:
    if kind == "mlx":
        return mlx_tensors.from_wire(tensor, body)
    import torch

    from pxd.backends.torch import tensors

    made = tensors.from_wire(tensor, body, torch.device("cpu"))
    # Through bytes, for numpy knows no bfloat16.
    bits = made.contiguous().view(torch.uint8).numpy().reshape(-1)
    return mx.array(bits).view(DTYPES[tensor.dtype]).reshape(tensor.shape)


def in_torch(array: mx.array) -> Any:
    import torch

    dtype = {mx.bfloat16: torch.bfloat16, mx.float16: torch.float16, mx.float32: torch.float32}
    data = bytearray(bits(array))
    return torch.frombuffer(data, dtype=dtype[array.dtype]).reshape(tuple(array.shape))


@pytest.mark.parametrize("dtype", DTYPES)
def test_to_wire_from_wire_round_trip_is_bit_exact(kind: str, dtype: str) -> None:
    values = [[1.5, -0.0, math.inf], [math.nan, 1e-7, -65504.0]]
    array = mx.array(values).astype(DTYPES[dtype])
    tensor, body = to_wire(array, kind)
    assert (tensor.dtype, tensor.shape, body.nbytes) == (dtype, (2, 3), tensor.nbytes)
    back = from_wire(tensor, bytes(body), kind)
    assert (back.dtype, back.shape, bits(back)) == (array.dtype, array.shape, bits(array))
