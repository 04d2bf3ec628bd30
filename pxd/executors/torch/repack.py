"""Offers a quantised weight to PyTorch: dequantised, or as the codes and scales of `packed.py`.

Other libraries' kernels for these formats run only on some GPUs.
"""

import copy
import math
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import numpy as np
import torch

from pxd.executors.model_files import as_executor_error
from pxd.executors.protocol import ModelRefused
from pxd.weights.quant_config import QuantConfig, hub_config, mlx_config
from pxd.weights.quantized_weight import QuantizedWeight, mlx_group_size, pack, unpack
from pxd.weights.reader import find_quantized
from pxd.weights.stored_weight import StoredWeight

CHUNK = 1 << 20
"""How many elements to dequantise at a time, which limits memory for intermediate results."""

DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
"""By their names in safetensors."""
_NAMES = {dtype: name for name, dtype in DTYPES.items()}


class LazyTensor(Protocol):
    """A tensor that is read when it is indexed, like safetensors' slices of a file."""

    def get_shape(self) -> list[int]: ...

    def get_dtype(self) -> str: ...

    def __getitem__(self, index: Any) -> torch.Tensor:
        """`index` is ``...``, an expert's index, or a tensor of rows, which may be read often."""


LazyTensors = Mapping[str, LazyTensor]


@as_executor_error()
def quantization_of(config: Any) -> QuantConfig | None:
    """Read how a model is quantised, and take that out of transformers' `config`. Raises
    `ExecutorError` for a format that pxd cannot read."""
    mlx, hub = _take(config, "quantization"), _take(config, "quantization_config")
    if mlx is not None:  # mlx-lm writes it under both names.
        return mlx_config(mlx)
    return None if hub is None else hub_config(hub)


def _take(config: Any, name: str) -> Mapping[str, Any] | None:
    for part in (config, config.get_text_config()):
        found = getattr(part, name, None)
        if isinstance(found, dict):
            delattr(part, name)
            return found
    return None


@as_executor_error()
def with_quantized(
    tensors: LazyTensors, config: QuantConfig, dtype: torch.dtype
) -> dict[str, LazyTensor]:
    """Replace the parts of each quantised weight with a `QuantizedTensor`, for a model that
    computes in `dtype`. Raises `ExecutorError` if they do not match."""
    headers = {name: (t.get_dtype(), tuple(t.get_shape())) for name, t in tensors.items()}
    quantized, others = find_quantized(headers, lambda name: _numpy(tensors[name][...]), config)
    return {name: tensors[name] for name in others} | {
        name: QuantizedTensor(stored, [tensors[part] for part in stored.parts], dtype)
        for name, stored in quantized.items()
    }


class QuantizedTensor:
    """A quantised weight in its files. Indexing reads and dequantises it."""

    def __init__(self, stored: StoredWeight, parts: list[LazyTensor], dtype: torch.dtype) -> None:
        self._stored, self._parts, self._shape = stored, parts, [*stored.shape]
        self._model_dtype = dtype
        self._dtype = DTYPES[parts[1].get_dtype()] if stored.format == "mlx" else dtype
        self._scale_dtype = {
            "mlx": self._dtype, "int": dtype, "gptq": torch.float32, "bnb4": torch.float32,
            "mxfp4": torch.bfloat16, "nvfp4": torch.bfloat16,
        }.get(stored.format)  # fmt: skip
        self.bits, self.transposed = stored.bits, stored.transposed
        self.has_table = stored.format not in ("mlx", "int", "gptq")
        self.is_mxfp4 = stored.format == "mxfp4"
        self.group_size = stored.group_size if self._scale_dtype else 0
        """Of the kernels' scales; 0 if the weight has to be dequantised."""
        self.order: torch.Tensor | None = None
        """int64 ``(columns,)``: the column that each of the kernels' columns stands for."""
        if stored.g_idx is not None and self.group_size:
            groups, self.order = torch.from_numpy(stored.g_idx).sort(stable=True)
            if not (groups == torch.arange(len(groups)) // self.group_size).all():
                self.group_size = 0
        if stored.format == "int" and self.group_size:
            self.group_size = mlx_group_size(self.group_size) or 0

    def get_shape(self) -> list[int]:
        return [self._shape[0], *self._shape[:0:-1]] if self.transposed else self._shape

    def get_dtype(self) -> str:
        return _NAMES[self._dtype]

    @property
    def format(self) -> tuple[Any, ...]:
        """Equal for weights that the kernels hold alike."""
        return self.bits, self.group_size, self.has_table, self._scale_dtype

    @property
    def group_bits(self) -> int:
        """The size of a group's scale and bias in the CPU's kernels."""
        return 16 * (self._scale_dtype or torch.float32).itemsize

    @property
    def by_rows(self) -> bool:
        """Whether it can be indexed by rows."""
        return self._stored.format in ("mlx", "mxfp4", "nvfp4") and all(map(self._in, self._parts))

    def _in(self, part: LazyTensor) -> bool:
        """Whether a part has the weight's first axis."""
        return len(part.get_shape()) > 1 and part.get_shape()[0] == self._shape[0]

    def expert(self, index: int) -> "QuantizedTensor":
        """One ``(out, in)`` of a weight that holds all experts of a layer."""
        one = copy.copy(self)
        one._parts = [Expert(part, index) if self._in(part) else part for part in self._parts]
        one._shape, one.transposed = self._shape[1:], False
        return one

    def cut(self, axis: int, spans: Sequence[slice]) -> "QuantizedTensor":
        """Some rows (`axis` -2), or one span of columns (-1), of each matrix, with the same values.
        Raises `ModelRefused`."""
        stored, shape = self._stored, [*self._shape]
        shape[axis] = sum(span.stop - span.start for span in spans)
        begin, end = spans[0].start, spans[0].stop
        split_bytes = begin * stored.bits % 8 or end * stored.bits % 8
        if self.transposed or (axis == -1 and (stored.g_idx is not None or split_bytes)):
            raise ModelRefused(f"{stored.parts[0]} cannot be cut between its groups")

        def group_size(whole: int) -> int:
            if axis == -2 or not whole:
                return whole
            inside = begin // whole == (end - 1) // whole
            return end - begin if inside else math.gcd(whole, begin, end)

        def decode(*parts: np.ndarray) -> QuantizedWeight:
            weight = stored.decode(*parts)
            if axis == -1:
                return weight.columns(spans[0], group_size(weight.group_size))
            return weight.take((..., np.r_[tuple(spans)], slice(None)))

        narrow = stored._replace(
            shape=tuple(shape), group_size=group_size(stored.group_size), decode=decode
        )
        return QuantizedTensor(narrow, self._parts, self._model_dtype)

    def __getitem__(self, index: Any) -> torch.Tensor:
        weight = self._read(index)
        values = torch.empty(weight.shape, dtype=self._dtype)
        step = max(1, CHUNK // max(1, math.prod(weight.shape[1:])))
        for start in range(0, len(values), step):
            rows = slice(start, start + step)
            values[rows] = torch.from_numpy(weight.take(rows).dequantize())
        return values.mT.contiguous() if self.transposed else values

    def for_kernel(self, bits: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Return codes of 4 or 8 `bits` in uint8 ``(rows, columns * bits / 8)``, scales ``(rows,
        columns / group_size)``, and as many biases or the table, float32 ``(16,)``."""
        weight = self._read(...)
        codes = weight.codes
        if bits != weight.bits or self.order is not None:
            codes = unpack(codes, weight.bits)
            codes = codes if self.order is None else codes.take(self.order.numpy(), axis=1)
            codes = codes if bits == 8 else pack(codes, bits)

        def scaled(part: np.ndarray) -> torch.Tensor:
            repeated = part.repeat(weight.group_size // self.group_size, axis=1)
            return torch.from_numpy(repeated).to(self._scale_dtype)

        last = torch.from_numpy(weight.table) if self.has_table else scaled(weight.affine_biases())
        return torch.from_numpy(codes), scaled(weight.scales), last

    def _read(self, index: Any) -> QuantizedWeight:
        """Decode the weight as the kernels hold it, so that dequantising gives the same."""
        weight = self._stored.decode(*(_numpy(part[index]) for part in self._parts))
        if weight.global_scale is not None:
            return weight._replace(table=weight.table * weight.global_scale, global_scale=None)
        if self._stored.format == "int":
            scales, biases = (
                torch.tensor(part).to(self._dtype).float().numpy()
                for part in (weight.scales, weight.affine_biases())
            )
            return weight._replace(scales=scales, biases=biases, zero_points=None)
        return weight


class Expert:
    """One expert of a tensor that holds all experts of a layer."""

    def __init__(self, stacked: LazyTensor, index: int) -> None:
        self._stacked, self._index = stacked, index

    def get_shape(self) -> list[int]:
        return self._stacked.get_shape()[1:]

    def get_dtype(self) -> str:
        return self._stacked.get_dtype()

    def __getitem__(self, index: Any) -> torch.Tensor:
        return self._stacked[self._index][index]


def _numpy(tensor: torch.Tensor) -> np.ndarray:
    """The same shape; floats of 8 bits become their bytes, and other floats float32."""
    if tensor.is_floating_point():
        tensor = tensor.view(torch.uint8) if tensor.itemsize == 1 else tensor.float()
    return tensor.numpy()
