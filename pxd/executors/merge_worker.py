"""The process that merges a LoRA adapter into a copy of a model:
`python -m pxd.executors.merge_worker MODEL ADAPTER DIRECTORY`.

It is here because an adapter of mlx-lm is checked against the weights as mlx-lm loads them.
"""

import sys
from collections.abc import Collection
from functools import partial
from pathlib import Path

import numpy as np

from pxd.executors.protocol import ExecutorError
from pxd.models.containment import model_paths
from pxd.models.convert.copy_process import make_copy
from pxd.models.convert.merge_adapter import merge
from pxd.models.describe import Checkpoint
from pxd.models.errors import ModelError


def loaded_by_mlx(
    model: Path, checkpoint: Checkpoint, names: Collection[str], count: int
) -> dict[str, np.ndarray]:
    """Up to `count` first values ``(values,)`` in float32 of each parameter in `names`, as mlx-lm
    computes with them. Raises `ModelError`."""
    from pxd.executors.mlx.loader import first_values  # PEFT's adapters need no MLX.

    try:
        return first_values(model, checkpoint, names, count)
    except ExecutorError as error:
        raise ModelError(str(error)) from error


if __name__ == "__main__":
    source, adapter, target = map(Path, sys.argv[1:])
    size = sum(path.stat().st_size for path in source.glob("*.safetensors"))
    paths = [*model_paths(source), *model_paths(adapter)]
    sys.exit(make_copy(partial(merge, source, adapter, target, loaded_by_mlx), paths, target, size))
