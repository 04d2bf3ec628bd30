"""Sends extra values along with the hidden state, for models whose later layers need them.

Some models pass every layer a result of the first one or of the embedding, or the token ids.
Between stages, such values become extra columns of the hidden states.

The sending stage reads them from a layer's arguments (`get_at_path`) and calls `pack`. The
receiving stage calls `unpack`, and puts them into its layers' arguments (`replace_at_path`).
"""

import copy
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import mlx.core as mx
import mlx.nn as nn

Arguments = dict[Any, Any]
"""A layer's call arguments, by position or keyword."""

ArgumentPath = tuple[Any, ...]
"""Where an array is in a call. (2, 0) means ``args[2][0]``, and ("a", "b") ``kwargs["a"].b``."""

FLOAT32_PARTS = 3
"""A float32 is sent as a sum of this many 16-bit floats: its 24 significant bits are 3 times 8."""
TOKEN_ID_SCALE = 256
"""Token ids are divided by this before they are sent, because they exceed the largest float16."""


class ValueUse(NamedTuple):
    """A layer that gets a value, and where the value is in that layer's arguments."""

    layer: int
    path: ArgumentPath


@dataclass(frozen=True)
class CarriedValue:
    """Describes a value that is sent along with the hidden state."""

    uses: tuple[ValueUse, ...]
    axis_order: tuple[int, ...]  # its axes, with batch and position first
    feature_shape: tuple[int, ...]  # its sizes along the other axes
    dtype: mx.Dtype | None  # None if it is the hidden state's own
    vocab_size: int = 0  # 0 unless the value is the token ids

    @property
    def size(self) -> int:
        """How many elements the value has for each token."""
        return math.prod(self.feature_shape)

    def num_parts(self, hidden: mx.Dtype) -> int:
        """Return how many elements of the hidden state's dtype encode each element of the value."""
        return 1 if self.dtype is None or hidden == mx.float32 else FLOAT32_PARTS


def count_carried_columns(carried: Sequence[CarriedValue], hidden: mx.Dtype) -> int:
    """Return how many columns these values add to a hidden state of this type."""
    return sum(spec.size * spec.num_parts(hidden) for spec in carried)


def pack(hidden: mx.array, carried: Sequence[CarriedValue], values: Sequence[mx.array]) -> mx.array:
    """Append carried values to float hidden states ``(batch, n, hidden)``.

    Returns ``(batch, n, hidden + columns)`` of the same dtype.
    """
    parts = [hidden]
    for spec, value in zip(carried, values, strict=True):
        remainder = value.transpose(spec.axis_order).reshape(*hidden.shape[:2], -1)
        if spec.vocab_size:
            remainder = remainder / TOKEN_ID_SCALE
        # Each part holds what the earlier ones have lost by rounding.
        for _ in range(spec.num_parts(hidden.dtype)):
            parts.append(remainder.astype(hidden.dtype))
            remainder = remainder.astype(mx.float32) - parts[-1].astype(mx.float32)
    return mx.concatenate(parts, axis=-1) if len(parts) > 1 else hidden


def unpack(
    packed: mx.array, carried: Sequence[CarriedValue], hidden_size: int
) -> tuple[mx.array, list[mx.array]]:
    """Undo `pack` for float ``(batch, n, hidden + columns)``.

    Returns the hidden states ``(batch, n, hidden)``, and the values in their shapes and dtypes.
    """
    values = []
    start = hidden_size
    for spec in carried:
        end = start + spec.size * spec.num_parts(packed.dtype)
        parts = list(mx.split(packed[..., start:end], spec.num_parts(packed.dtype), axis=-1))
        start = end
        # Sum the parts, smallest first.
        value = parts.pop()
        while parts:
            value = parts.pop().astype(mx.float32) + value.astype(mx.float32)
        if spec.vocab_size:
            # Layers use them as indices, which MLX does not check. They come from another node,
            # or are random in a validation.
            value = mx.clip((value * TOKEN_ID_SCALE).astype(mx.int32), 0, spec.vocab_size - 1)
        elif spec.dtype is not None:
            value = value.astype(spec.dtype)
        value = value.reshape(*value.shape[:2], *spec.feature_shape)
        # Undo the transposition by `spec.axis_order`.
        values.append(value.transpose([spec.axis_order.index(axis) for axis in range(value.ndim)]))
    return packed[..., :hidden_size], values


def merge_arguments(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
    return {**dict(enumerate(args)), **kwargs}


def copy_arguments(arguments: Arguments) -> Arguments:
    """Copy a call's arguments, so that the layer cannot change them."""
    return {k: copy.copy(v) if _is_array_container(v) else v for k, v in arguments.items()}


def find_arrays(arguments: Arguments) -> dict[ArgumentPath, mx.array]:
    """Return all arrays in a call's arguments, of any shape and dtype, except those in caches."""
    arrays: dict[ArgumentPath, mx.array] = {}
    for key, value in arguments.items():
        arrays.update(_walk(value, (key,)))
    return arrays


def _walk(value: Any, path: ArgumentPath) -> Iterator[tuple[ArgumentPath, mx.array]]:
    if isinstance(value, mx.array):
        yield path, value
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            yield from _walk(item, (*path, index))
    elif _is_array_container(value):
        for name, item in vars(value).items():
            if isinstance(item, mx.array):
                yield (*path, name), item


def _is_array_container(value: Any) -> bool:
    """Whether `value` is a plain object of the model's code, such as one that groups arrays."""
    is_from_model = type(value).__module__.startswith("mlx_lm.models.")
    is_cache = hasattr(value, "update_and_fetch") or hasattr(value, "make_mask")
    return is_from_model and not is_cache and not isinstance(value, nn.Module)


def get_at_path(path: ArgumentPath, arguments: Arguments) -> Any:
    """Return what is at `path` in a call. Raises LookupError, AttributeError or TypeError."""
    key, *steps = path
    value = arguments[key]
    for step in steps:
        value = getattr(value, step) if isinstance(step, str) else value[step]
    return value


def replace_at_path(container: Any, steps: Sequence[Any], value: mx.array) -> Any:
    """Copy an argument, with `value`, of any shape and dtype, replacing the array at `steps`."""
    if not steps:
        return value
    step, *rest = steps
    if isinstance(step, str):
        clone = copy.copy(container)
        setattr(clone, step, replace_at_path(getattr(container, step), rest, value))
        return clone
    items = list(container)
    items[step] = replace_at_path(items[step], rest, value)
    return items if isinstance(container, list) else tuple(items)
