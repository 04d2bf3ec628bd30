"""Engines that load a model, also from files that were changed."""

import json
import shutil
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from pxd.executors.protocol import LoadSpec
from pxd.worker.engine import Engine
from tests.backends.pipeline import new_engine
from tests.support import gpu_under_test

LAYERS = 6
Editor = Callable[[dict[str, mx.array]], dict[str, mx.array]]


@cache
def in_format_of(kind: str, path: Path) -> Path:
    """A model of safetensors, as the files that an executor runs."""
    if kind == gpu_under_test.KIND == "sglang":
        return _in_float16(path)
    if kind != "llama.cpp":
        return path
    from tests.backends.llama_cpp.converted import converted  # SGLang's environment cannot.

    return converted(path)


def _in_float16(path: Path) -> Path:
    """SGLang's GPU kernels take no float32."""
    copy = edited_copy(
        path,
        path.with_name(f"{path.name}-float16"),
        lambda weights: {name: weight.astype(mx.float16) for name, weight in weights.items()},
    )
    config = json.loads((copy / "config.json").read_text())
    (copy / "config.json").write_text(json.dumps(config | {"dtype": "float16"}))
    return copy


def needs_safetensors(kind: str) -> None:
    if kind == "llama.cpp":
        pytest.skip("tests/backends/llama_cpp tries this with GGUF files")


def load(kind: str, path: Path, start: int = 0, end: int = LAYERS, **options: Any) -> Engine:
    engine = new_engine(kind)
    engine.load(LoadSpec(path=str(path), start=start, end=end, **options), lambda _: None)
    return engine


def edited_copy(source: Path, target: Path, edit: Editor) -> Path:
    shutil.copytree(source, target)
    file = str(target / "model.safetensors")
    mx.save_safetensors(file, edit(dict(mx.load(file))), metadata={"format": "mlx"})
    return target
