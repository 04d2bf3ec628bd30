"""Computes checksums of a stage's weights where they lie, in the device's memory."""

import math
import zlib

import mlx.core as mx
import numpy as np
from mlx.utils import tree_flatten

from pxd.executors.mlx.stage import MlxStage, PartialMlxStage
from pxd.executors.self_check import WORDS_PER_SUM
from pxd.planning.cost.tensors import EMBEDDING, LM_HEAD


def weights_of(stage: MlxStage) -> dict[str, mx.array]:
    """The weights that a stage has read, by name, in their own shapes and dtypes. A checksum of any
    other would load it."""
    everything: dict[str, mx.array] = dict(tree_flatten(stage.model.parameters()))
    if not isinstance(stage, PartialMlxStage):
        return everything
    prefix = stage.layer_prefix
    ends = {name: array for name, array in everything.items() if not name.startswith(prefix)}
    embeds = stage.first or (stage.last and not any(map(LM_HEAD.search, ends)))
    found = {
        name: array
        for name, array in ends.items()
        if (embeds if EMBEDDING.search(name) else stage.last and LM_HEAD.search(name))
        or (stage.last and array.ndim == 1)
    }
    for number, layer in enumerate(stage.own_layers, stage.start):
        found |= {f"{prefix}{number}.{name}": one for name, one in tree_flatten(layer.parameters())}
    return found


def checksum(array: mx.array) -> int:
    """A CRC of the bits of an array of any shape and dtype."""
    if not array.size:
        return 0
    # Not flattened: no dimension may have 2**31 elements.
    rows = array.reshape(-1, array.shape[-1] if array.ndim else 1)
    words = rows.view(mx.uint8 if rows.shape[1] * rows.itemsize % 4 else mx.uint32)
    sums = words.reshape(-1, math.gcd(words.size, WORDS_PER_SUM)).sum(axis=1)
    return zlib.crc32(np.array(sums).data)
