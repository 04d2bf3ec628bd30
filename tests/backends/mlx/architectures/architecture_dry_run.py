"""Prints where each architecture of mlx-lm may be cut, found by dry runs of tiny skeletons."""

import json
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from pxd.backends.mlx.split.layers import CannotSplit, find_layers
from pxd.backends.mlx.split.skeleton import make_skeleton
from pxd.backends.mlx.split.split import plan_split
from pxd.executors.protocol import ExecutorError
from tests.backends.mlx.architectures.architecture_table import Row, architectures
from tests.support.tiny_configs import CONFIGS


def where(name: str) -> str:
    try:
        with TemporaryDirectory() as directory:
            Path(directory, "config.json").write_text(json.dumps(CONFIGS[name]))
            model = make_skeleton(Path(directory))
            plan = plan_split(model, len(find_layers(model).layers))
    except CannotSplit:
        return Row(name=name, cuts=()).where
    except (ExecutorError, RuntimeError):
        # As `pxd.backends.mlx.describe` has it: RuntimeError is MLX without the kernels it wants.
        return Row(name=name).where
    return Row(name=name, layers=plan.num_layers, cuts=plan.splits).where


def main() -> None:
    print(msgspec.json.encode({name: where(name) for name in architectures()}).decode())


if __name__ == "__main__":
    main()
