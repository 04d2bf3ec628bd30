"""Represents checkpoint tensors that are read only when needed."""

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import torch

from pxd.executors.protocol import ExecutorError

PIECE = 1 << 22
"""How many numbers to dequantise at a time, which limits memory for intermediate results."""

DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
"""By their names in safetensors."""
_NAMES = {dtype: name for name, dtype in DTYPES.items()}


class Stored(Protocol):
    """A tensor that is read when it is indexed, like safetensors' slices of a file."""

    def get_shape(self) -> list[int]: ...

    def get_dtype(self) -> str: ...

    def __getitem__(self, index: Any) -> torch.Tensor:
        """`index` is ``...``, the number of an expert if there are several, or the numbers of
        rows, which may be read again and again."""


Tensors = Mapping[str, Stored]


class Computed:
    """A tensor that `make` computes from its stored parts, all indexed alike."""

    def __init__(
        self,
        parts: tuple[Stored, ...],
        shape: list[int],
        dtype: torch.dtype,
        make: Callable[..., torch.Tensor],
    ) -> None:
        self._parts, self._shape, self._dtype, self._make = parts, shape, dtype, make

    def get_shape(self) -> list[int]:
        return self._shape

    def get_dtype(self) -> str:
        return _NAMES[self._dtype]

    def __getitem__(self, index: Any) -> torch.Tensor:
        return self._make(*(part[index] for part in self._parts)).to(self._dtype)


Apart = tuple[torch.Tensor, torch.Tensor, torch.Tensor]


class Grouped(Computed):
    """A matrix of numbers with `bits` bits. Each `group` of them in a row has a scale and a bias: a
    weight is its number times the scale, plus the bias. If it `has_table`, a weight is the table's
    entry for its number, times the scale."""

    order: torch.Tensor | None = None
    """The column that each of `apart`'s columns stands for, if groups are not side by side."""

    def __init__(
        self,
        parts: tuple[Stored, ...],
        shape: list[int],
        dtype: torch.dtype,
        make: Callable[..., torch.Tensor],
        *,
        bits: int,
        group: int,
        divide: Callable[..., Apart],
        has_table: bool = False,
    ) -> None:
        """`divide` computes from the stored parts what `apart` returns."""
        super().__init__(parts, shape, dtype, make)
        self.bits, self.group, self.has_table = bits, group, has_table
        self._divide = divide

    @property
    def in_rows(self) -> bool:
        """Whether it can be indexed by the numbers of rows."""
        # Parts that are computed themselves need all rows.
        return self.order is None and all(
            not isinstance(part, Computed) and part.get_shape()[:1] == self._shape[:1]
            for part in self._parts
        )

    def apart(self) -> Apart:
        """Numbers ``(rows, columns)``, scales ``(rows, groups)``, and biases or the table."""
        return self._divide(*(part[...] for part in self._parts))


def regrouped(stored: Grouped, groups: torch.Tensor, size: int) -> Grouped | None:
    """Put each column into the group that `groups` names. None unless each has `size` columns."""
    rows, columns = stored.get_shape()
    named, order = groups.long().sort(stable=True)
    if not torch.equal(named, torch.arange(columns) // size):
        return None
    if torch.equal(named, groups.long()):
        return stored

    def divide() -> Apart:
        numbers, scales, biases = stored.apart()
        return numbers[:, order], scales, biases

    def make() -> torch.Tensor:
        numbers, scales, biases = stored.apart()
        own = order.argsort() // stored.group
        return (numbers * scales.float()[:, own] + biases[:, own]).contiguous()

    dtype = DTYPES[stored.get_dtype()]
    made = Grouped(
        (), [rows, columns], dtype, make, bits=stored.bits, group=stored.group, divide=divide
    )
    made.order = order
    return made


class _Expert:
    """One expert from a tensor that holds all experts of a layer."""

    def __init__(self, stacked: Stored, number: int) -> None:
        self._stacked, self._number = stacked, number

    def get_shape(self) -> list[int]:
        return self._stacked.get_shape()[1:]

    def get_dtype(self) -> str:
        return self._stacked.get_dtype()

    def __getitem__(self, index: Any) -> torch.Tensor:
        return self._stacked[self._number][index]


def expert_of(stacked: Stored, number: int) -> Stored:
    """Take one expert from a tensor that holds all. One that is `Grouped` stays so."""
    if not isinstance(stacked, Grouped):
        return _Expert(stacked, number)
    one = copy.copy(stacked)
    one._parts = tuple(_Expert(part, number) for part in stacked._parts)
    one._shape = stacked._shape[1:]
    return one


def spread_modules(
    tensors: Tensors,
    parts: Sequence[str],
    mark: str,
    spread: Callable[[str], Stored],
) -> dict[str, Stored]:
    """Replace the `parts` of each module that has the part `mark` with the plain weight from
    `spread`. Everything else, such as a linear layer's own bias, stays."""
    made: dict[str, Stored] = {}
    for name, tensor in tensors.items():
        module, _, part = name.rpartition(".")
        if f"{module}.{mark}" not in tensors or part not in parts:
            made[name] = tensor
        elif part == parts[0]:
            made[f"{module}.weight"] = spread(module)
    return made


def part_of(tensors: Tensors, name: str) -> Stored:
    """Return a tensor. Raises `ExecutorError` if it is missing."""
    if name not in tensors:
        raise ExecutorError(f"the checkpoint lacks {name}")
    return tensors[name]


def check(fits: bool, name: str) -> None:
    """Raises `ExecutorError` if a tensor does not match the configuration."""
    if not fits:
        raise ExecutorError(f"{name} is not quantised as config.json says")


def dtype_of(tensor: Stored, name: str) -> torch.dtype:
    """The type of plain numbers. Raises `ExecutorError` for other types."""
    found = DTYPES.get(tensor.get_dtype())
    check(found is not None, name)
    return found
