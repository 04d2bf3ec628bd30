"""Counts how often the MLX executor waits for its device in a decode step, beside mlx-lm's loop.

    python -m tests.backends.mlx.mlx_counts DIRECTORY

The counts are the same on Metal, where the host waits for all that was started together.
"""

import ctypes
import io
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import mlx.core as mx
import numpy as np
from mlx.utils import tree_flatten

from pxd.backends.mlx.ops import MlxOps
from pxd.models.describe import describe_files
from tests.backends.pipeline import Pipeline

_READS = [(mx, "eval"), (np, "array"), (np, "asarray")]
_READS += [(mx.array, name) for name in ("item", "tolist", "__bool__", "__int__", "__float__")]


class Wait(NamedTuple):
    place: str
    queued: int
    """How many operations the device has left to do after it."""


class _Queue:
    """The work that a GPU would have been given, in order."""

    def __init__(self) -> None:
        self.waits: list[Wait] = []
        self._started = self._finished = 0
        self._ready_at: dict[int, tuple[mx.array, int]] = {}

    def start(self, arrays: list[mx.array]) -> None:
        graph = io.StringIO()
        mx.export_to_dot(graph, *arrays)
        if operations := graph.getvalue().count("shape=rectangle"):
            self._started += operations
            for array in arrays:
                self._ready_at.setdefault(id(array), (array, self._started))

    def read(self, arrays: list[mx.array]) -> None:
        self.start(arrays)
        needed = max(self._ready_at.get(id(array), (array, 0))[1] for array in arrays)
        if needed > self._finished:
            caller, self._finished = sys._getframe(2), needed
            place = f"{caller.f_globals['__name__']}:{caller.f_lineno}"
            self.waits.append(Wait(place, self._started - needed))


def _watched(owner: Any, name: str, note: Callable[[list[mx.array]], None]) -> Any:
    real = getattr(owner, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        if arrays := [each for _, each in tree_flatten(args) if isinstance(each, mx.array)]:
            note(arrays)
        return real(*args, **kwargs)

    return mock.patch.object(owner, name, call)


@contextmanager
def _mutable(kind: type) -> Iterator[None]:
    """Let the methods of an extension's type be replaced, which MLX forbids from Python 3.15."""
    flags = ctypes.c_ulong.from_address(id(kind) + 21 * ctypes.sizeof(ctypes.c_void_p))
    assert flags.value == kind.__flags__, "`tp_flags` has moved"
    immutable = flags.value & 1 << 8  # Py_TPFLAGS_IMMUTABLETYPE
    flags.value &= ~immutable
    try:
        yield
    finally:
        flags.value |= immutable


@contextmanager
def counting_waits() -> Iterator[list[Wait]]:
    """Yields the list to which waits are added meanwhile."""
    queue = _Queue()
    with _mutable(mx.array), ExitStack() as stack:
        stack.enter_context(_watched(mx, "async_eval", queue.start))
        for owner, name in _READS:
            stack.enter_context(_watched(owner, name, queue.read))
        yield queue.waits


def as_on_a_gpu() -> Any:
    """Stages that load meanwhile sample and decode as they do on a GPU."""
    return mock.patch.object(MlxOps, "__init__", lambda ops: setattr(ops, "on_cpu", False))


def main(path: Path) -> None:
    from mlx_lm.generate import generate_step
    from mlx_lm.utils import load_model

    def show(what: str, step: Callable[[], object]) -> None:
        with counting_waits() as waits:
            for _ in range(4):
                waits.clear()
                step()
        print(f"{what}:", *(f"waits at {at}, with {n} operations queued;" for at, n in waits))

    def decodes(pipeline: Pipeline) -> Iterator[None]:
        tokens = [1, 2, 3]
        pipeline.prefill(1, tokens)
        while True:
            tokens += pipeline.step([(1, len(tokens) - 1, tokens[-1:], 1)])
            yield

    show("mlx-lm", generate_step(mx.array([1, 2, 3]), load_model(path)[0]).__next__)
    layers = describe_files(path).layers
    for what, cuts in (("one stage", []), ("three stages", [1, layers - 1])):
        with as_on_a_gpu():
            show(f"pxd, {what}", decodes(Pipeline.load(path, layers, cuts)).__next__)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
