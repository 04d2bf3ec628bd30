"""Finds out how a model's weights are quantised, and chooses the code that reads them.

Each reader offers plain numbers, and where it can also the codes and scales that `packed` keeps.
Other libraries' kernels for these formats run only on some GPUs.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch

from pxd.executors.checkpoints import block_sides
from pxd.executors.protocol import ExecutorError
from pxd.executors.torch.weights import bnb, compressed, floats, fp8, gptq_awq, mlx
from pxd.executors.torch.weights.unread_tensors import Stored, Tensors

Spread = Callable[[Tensors, torch.dtype], dict[str, Stored]]

_COMPRESSED = frozenset({"compressed-tensors", "fbgemm_fp8", "modelopt"})


class Quantization(NamedTuple):
    """How to read quantised weights. `spread` dequantises them to a type. `typed` says that the
    number type comes from the stored tensors, not from config.json."""

    spread: Spread
    typed: bool = False


def quantization_of(config: Any) -> Quantization | None:
    """Read how a model is quantised, and take that out of `config`.

    Raises `ExecutorError` for a kind that this executor cannot read.
    """
    own, theirs = _take(config, "quantization"), _take(config, "quantization_config")
    if own is not None:
        # mlx-lm writes it under both names.
        packings = mlx.Packings(own)
        return Quantization(lambda tensors, dtype: mlx.dense(tensors, packings, dtype), typed=True)
    if theirs is None:
        return None
    method = theirs.get("quant_method")
    if method == "fp8":
        return Quantization(partial(fp8.dense, block=block_sides(theirs.get("weight_block_size"))))
    if method in ("gptq", "awq"):
        return Quantization(partial(gptq_awq.dense, form=gptq_awq.format_of(theirs)))
    if method == "bitsandbytes":
        return Quantization(bnb.dense)
    if method in _COMPRESSED:
        if theirs.get("transform_config"):
            raise ExecutorError("its weights are rotated, which needs code that pxd lacks")
        return Quantization(partial(compressed.dense, block=_block(theirs)))
    if method != "mxfp4":
        raise ExecutorError(f"it is quantised with {method}, which the torch executor cannot read")
    return Quantization(floats.of_gpt_oss)


def _block(said: Mapping[str, Any]) -> tuple[int, int] | None:
    """The blocks of compressed-tensors' FP8 weights."""
    groups = (said.get("config_groups") or {}).values()
    found = [(group.get("weights") or {}).get("block_structure") for group in groups]
    return block_sides(next(filter(None, found), None))


def _take(config: Any, name: str) -> Mapping[str, Any] | None:
    for part in (config, config.get_text_config()):
        found = getattr(part, name, None)
        if isinstance(found, dict):
            delattr(part, name)
            return found
    return None
