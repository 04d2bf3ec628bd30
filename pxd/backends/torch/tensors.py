"""Converts tensors to frame bytes and back.

A *frame* is a message between stages. `pxd.wire.Tensor` has only the dtype and shape of its body.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from pxd.units import cdiv
from pxd.wire import Buffer, DType, Tensor

_FROM_TORCH: dict[torch.dtype, DType] = {
    torch.bfloat16: "bf16",
    torch.float16: "f16",
    torch.float32: "f32",
}
_TO_TORCH: dict[DType, torch.dtype] = {
    **{dtype: torch_dtype for torch_dtype, dtype in _FROM_TORCH.items()},
    "i32": torch.int32,
}

_ALIGNMENT = 16
"""Arrays in a joint upload begin at multiples of this many bytes, so any dtype can view them."""


def upload(arrays: Sequence[NDArray[Any]], device: torch.device) -> list[torch.Tensor]:
    """Bring arrays of any shapes and dtypes to the device in one copy, as the host may have to wait
    for each. On a CPU, the results share their memory."""
    if device.type == "cpu":
        return [torch.from_numpy(array) for array in arrays]
    padded_sizes = [cdiv(array.nbytes, _ALIGNMENT) * _ALIGNMENT for array in arrays]
    starts = np.cumsum([0, *padded_sizes])
    joined = np.empty(starts[-1], np.uint8)
    host_tensors = [torch.from_numpy(array) for array in arrays]
    for array, start in zip(arrays, starts, strict=False):
        joined[start : start + array.nbytes] = array.ravel().view(np.uint8)
    uploaded = torch.from_numpy(joined).to(device, non_blocking=True)
    return [
        uploaded[start : start + tensor.nbytes].view(tensor.dtype).view(tensor.shape)
        for tensor, start in zip(host_tensors, starts.tolist(), strict=False)
    ]


def as_bytes(body: Buffer) -> NDArray[np.uint8]:
    """View `body` as uint8 ``(bytes,)``. A read-only one is copied, or PyTorch would warn."""
    return np.frombuffer(bytearray(body) if memoryview(body).readonly else body, np.uint8)


def from_wire(tensor: Tensor, body: Buffer | torch.Tensor, device: torch.device) -> torch.Tensor:
    """Decode to the shape and dtype of `tensor`. `body`, which may be on the device as uint8, must
    have the size that `tensor` gives; the wire checks that. On a CPU, the result shares its
    memory."""
    if not tensor.nbytes:
        return torch.zeros(tensor.shape, dtype=_TO_TORCH[tensor.dtype], device=device)
    data = body if isinstance(body, torch.Tensor) else upload([as_bytes(body)], device)[0]
    return data.view(_TO_TORCH[tensor.dtype]).reshape(tensor.shape)


def get_wire_dtype(array: torch.Tensor) -> DType:
    """Return the wire dtype of a float array of any shape. Raises `TypeError` for a type that the
    wire format does not support."""
    dtype = _FROM_TORCH.get(array.dtype)
    if dtype is None:
        raise TypeError(f"values of type {array.dtype} cannot be sent")
    return dtype


def to_wire(array: torch.Tensor) -> tuple[Tensor, memoryview]:
    """Encode float ``(tokens, hidden)``. Raises `TypeError` like `get_wire_dtype`."""
    dtype = get_wire_dtype(array)
    shape = tuple(array.shape)
    data = array.contiguous().view(torch.uint8).flatten().cpu().numpy()
    return Tensor(dtype, shape), data.data
