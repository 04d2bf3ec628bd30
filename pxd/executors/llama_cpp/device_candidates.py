"""Has a graphics card find the candidates of a pass, so that its logits need not cross the bus.

`pxd.executors.sampling.candidates` explains what candidates are. A few nodes at the end of each
graph compute them for all rows at once. They use only the operators of llama.cpp's own samplers,
and ggml moves one that a device lacks to the CPU.

llama.cpp copies all logits to the host after a pass, unless each sequence has a sampler of its own,
with a chain of nodes for each draft token. It also skips the copy if the graph's result names no
logits. So that name is hidden for as long as a pass runs.
"""

import ctypes
import logging
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.executors.llama_cpp import internals
from pxd.executors.llama_cpp.graph import Graph, read_tensor
from pxd.executors.llama_cpp.library import declare, ggml
from pxd.executors.llama_cpp.structs import tensor_at
from pxd.executors.sampling.candidates import (
    NUM_CANDIDATES,
    TOTAL_TOLERANCE,
    Candidates,
    DeviceLogits,
)

log = logging.getLogger(__name__)

_POINTER = ctypes.c_void_p
_RESULT_WORDS = 8
"""`llm_graph_result` names its logits within this many words of its start."""
_MAX_CHECKED_ROWS = 3
"""Backends have other kernels for one row and for two than for more."""

declare("ggml_top_k", _POINTER, _POINTER, _POINTER, ctypes.c_int)
declare("ggml_soft_max", _POINTER, _POINTER, _POINTER)
declare("ggml_get_rows", _POINTER, _POINTER, _POINTER, _POINTER)
declare("ggml_reshape_3d", _POINTER, _POINTER, _POINTER, *[ctypes.c_int64] * 3)
_get_graph_result = declare(internals.GRAPH_RESULT, _POINTER, _POINTER)


class _Nodes(NamedTuple):
    """The addresses of tensors in the latest graph."""

    all_logits: int
    tokens: int
    logits: int
    probabilities: int
    num_rows: int


class CandidateFinder:
    """Extends the graphs of one context, and reads their results.

    A pass that needs only candidates runs between `begin` and `end`. Any other is left alone.
    """

    def __init__(self, vocab_size: int) -> None:
        self._vocab_size = vocab_size
        self._nodes = _Nodes(0, 0, 0, 0, 0)
        self._context = 0  # The `llama_context`, between `begin` and `end`.
        self._num_rows = 0
        self._shape = b""
        self._logits_name: ctypes.c_void_p | None = None  # in the latest graph's result
        self._is_hidden = False
        self._unchecked = set(range(1, _MAX_CHECKED_ROWS + 1))
        self._is_broken = False

    def extend(self, graph: Graph) -> None:
        """Add the nodes. A graph without outputs gets them too, or ggml would allocate anew."""
        arena = graph.arena
        num_rows = tensor_at(graph.logits).ne[1]
        tokens = ggml.ggml_top_k(arena, graph.logits, NUM_CANDIDATES)

        def pick(values: int) -> int:
            columns = ggml.ggml_reshape_3d(arena, values, 1, self._vocab_size, num_rows)
            return int(ggml.ggml_get_rows(arena, columns, tokens))

        # A row's NaN or infinity makes all its probabilities NaN.
        outputs = tokens, pick(graph.logits), pick(ggml.ggml_soft_max(arena, graph.logits))
        ggml.ggml_set_output(graph.logits)
        for address, name in zip(outputs, (b"tokens", b"logits", b"probabilities"), strict=True):
            tensor_at(address).name = b"candidate_" + name
            ggml.ggml_set_output(address)
            ggml.ggml_build_forward_expand(graph.pointer, address)
        self._nodes = _Nodes(graph.logits, *outputs, num_rows)
        self._logits_name = None
        # If llama.cpp divides a batch, each graph overwrites the logits of the one before.
        if self._context and num_rows == self._num_rows:
            self._logits_name = _find_logits_name(self._context, graph.logits)
            self._hide_logits()

    def begin(self, context: int, num_rows: int, shape: bytes) -> None:
        """Prepare for a pass with outputs. Equal batches, apart from positions and inputs, must
        have an equal `shape`: only then is a graph that llama.cpp reuses known to do all of it."""
        if self._is_broken:
            return
        self._context = context
        self._num_rows = num_rows
        if shape == self._shape:
            self._hide_logits()
        else:
            self._logits_name = None
            self._shape = shape

    def _hide_logits(self) -> None:
        if self._logits_name is not None:
            self._logits_name.value = None
            self._is_hidden = True

    def end(self) -> bool:
        """Return whether the pass has left its logits on the device."""
        was_hidden = self._is_hidden
        self._context = 0
        self._is_hidden = False
        if self._logits_name is not None:
            self._logits_name.value = self._nodes.all_logits
        return was_hidden

    def read(self) -> DeviceLogits | NDArray[np.float32]:
        """Return the logits that a finished pass has left, until the next. Raises `RuntimeError`.

        The first results are compared with all logits. If they differ, those are used from then on.
        """
        nodes = self._nodes
        if nodes.num_rows != self._num_rows:
            raise RuntimeError("llama.cpp has overwritten the logits of a batch")
        tokens = np.empty((nodes.num_rows, NUM_CANDIDATES), np.int32)
        logits = np.empty(tokens.shape, np.float32)
        probabilities = np.empty(tokens.shape, np.float32)
        read_tensor(nodes.tokens, tokens)
        read_tensor(nodes.logits, logits)
        read_tensor(nodes.probabilities, probabilities)
        # The likeliest token has 1 / total. A device that gives 0 instead of NaN is no better.
        largest = np.maximum.reduce(probabilities, axis=1).tolist()
        totals = np.array([1 / value if value > 0 else np.nan for value in largest], np.float32)
        candidates = Candidates(tokens, logits, totals)
        kind = min(nodes.num_rows, _MAX_CHECKED_ROWS)
        if kind in self._unchecked:
            self._unchecked.remove(kind)
            if not _are_right(candidates.take(range(kind)), self._read_rows(range(kind))):
                log.warning("the device's top-k is wrong, so sampling reads all logits from now on")
                self._is_broken = True
                return self._read_rows(range(nodes.num_rows))
        return DeviceLogits(candidates, self._read_rows)

    def _read_rows(self, rows: Sequence[int]) -> NDArray[np.float32]:
        logits = np.empty((len(rows), self._vocab_size), np.float32)
        for row, values in zip(rows, logits, strict=True):
            read_tensor(self._nodes.all_logits, values, row * values.nbytes)
        return logits


def _find_logits_name(context: int, logits: int) -> ctypes.c_void_p | None:
    """Return the field `t_logits` of the graph that is being built; None unless it is to run."""
    result = _get_graph_result(context)
    offsets = range(_RESULT_WORDS if result else 0)
    fields = (_POINTER.from_address(result + word * ctypes.sizeof(_POINTER)) for word in offsets)
    return next((field for field in fields if field.value == logits), None)


def _are_right(candidates: Candidates, all_logits: NDArray[np.float32]) -> bool:
    for tokens, logits, total, row in zip(*candidates, all_logits, strict=True):
        if not np.isfinite(row.max()):
            if not np.isnan(total):
                return False
            continue
        largest = np.sort(np.partition(row, -len(tokens))[-len(tokens) :])
        expected = np.exp(row - row.max(), dtype=np.float64).sum()
        if not (
            len(set(tokens.tolist())) == len(tokens)
            and np.array_equal(row.take(tokens, mode="clip"), logits)
            and np.array_equal(np.sort(logits), largest)
            and abs(total - expected) <= TOTAL_TOLERANCE * total
        ):
            return False
    return True
