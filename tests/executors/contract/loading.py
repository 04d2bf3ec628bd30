"""Engines that load a model, also from files that were changed."""

import shutil
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from pxd.executors.protocol import LoadSpec
from pxd.executors.worker.engine import Engine
from tests.executors.pipeline import new_engine

LAYERS = 6
Editor = Callable[[dict[str, mx.array]], dict[str, mx.array]]


@cache
def in_format_of(kind: str, path: Path) -> Path:
    """A model of safetensors, as the files that an executor runs."""
    if kind != "llama.cpp":
        return path
    from tests.executors.llama_cpp.converted import converted  # SGLang's environment cannot.

    return converted(path)


def needs_safetensors(kind: str) -> None:
    if kind == "llama.cpp":
        pytest.skip("tests/executors/llama_cpp tries this with GGUF files")


def load(kind: str, path: Path, start: int = 0, end: int = LAYERS, **options: Any) -> Engine:
    engine = new_engine(kind)
    engine.load(LoadSpec(path=str(path), start=start, end=end, **options), lambda _: None)
    return engine


def edited_copy(source: Path, target: Path, edit: Editor) -> Path:
    shutil.copytree(source, target)
    file = str(target / "model.safetensors")
    mx.save_safetensors(file, edit(dict(mx.load(file))), metadata={"format": "mlx"})
    return target
