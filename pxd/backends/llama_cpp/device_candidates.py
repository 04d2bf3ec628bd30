"""Has a graphics card find the candidates of a pass, so that its logits need not cross the bus.

`pxd.worker.sampling.candidates` explains what candidates are. A few nodes at the end of each
graph compute them for all rows at once. They use only the operators of llama.cpp's own samplers,
and ggml moves one that a device lacks to the CPU.

llama.cpp copies all logits to the host after a pass, unless each sequence has a sampler of its own,
with a chain of nodes for each draft token. It also skips the copy if the graph's result names no
logits. So that name is hidden for as long as a pass runs.

Copies to the host are queued behind the pass, and go into pinned memory. So the host waits once for
a pass with its candidates, and once more for all the rows that they leave undecided.
"""

import ctypes
import logging
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.backends.llama_cpp import internals
from pxd.backends.llama_cpp.graph import Graph, HostBuffer, view_floats
from pxd.backends.llama_cpp.library import declare, ggml, llama
from pxd.backends.llama_cpp.structs import tensor_at
from pxd.worker.sampling.candidates import (
    NUM_CANDIDATES,
    TOTAL_TOLERANCE,
    Candidates,
    DeviceLogits,
)

log = logging.getLogger(__name__)

_POINTER = ctypes.c_void_p
_RESULT_WORDS = 8
"""`llm_graph_result` names its logits within this many words of its start."""
_CHECKED_RUNS = (1, 3)
"""CUDA launches the kernels of a graph singly at first, and replays them from its third run on."""

declare("ggml_top_k", _POINTER, _POINTER, _POINTER, ctypes.c_int)
declare("ggml_soft_max", _POINTER, _POINTER, _POINTER)
declare("ggml_get_rows", _POINTER, _POINTER, _POINTER, _POINTER)
declare("ggml_reshape_3d", _POINTER, _POINTER, _POINTER, *[ctypes.c_int64] * 3)
declare("ggml_backend_sched_get_tensor_backend", _POINTER, _POINTER, _POINTER)
declare("ggml_backend_tensor_get_async", None, *[_POINTER] * 3, *[ctypes.c_size_t] * 2)
_get_scheduler = declare(internals.GRAPH_SCHEDULER, _POINTER, _POINTER)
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

    def __init__(self, vocab_size: int, max_rows: int) -> None:
        self._vocab_size = vocab_size
        self._nodes = _Nodes(0, 0, 0, 0, 0)
        self._context = 0  # the `llama_context`
        self._is_active = False  # between `begin` and `end`
        self._num_rows = 0
        self._shape = b""
        self._logits_name: ctypes.c_void_p | None = None  # in the latest graph's result
        self._is_hidden = False
        self._buffer = HostBuffer(3 * max_rows * NUM_CANDIDATES * 4, pinned=True)
        self._results = self._buffer.data.view(np.float32).reshape(3, max_rows, NUM_CANDIDATES)
        """The tokens (as int32), logits and probabilities of the latest pass."""
        self._num_runs = 0  # of the latest graph
        self._checked: set[tuple[int, int]] = set()  # (rows, number of the run)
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
        self._num_runs = 0
        self._logits_name = None
        # If llama.cpp divides a batch, each graph overwrites the logits of the one before.
        if self._is_active and num_rows == self._num_rows:
            self._logits_name = _find_logits_name(self._context, graph.logits)
            self._hide_logits()

    def begin(self, context: int, num_rows: int, shape: bytes) -> None:
        """Prepare for a pass with outputs. Equal batches, apart from positions and inputs, must
        have an equal `shape`: only then is a graph that llama.cpp reuses known to do all of it."""
        if self._is_broken:
            return
        self._context = context
        self._is_active = True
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

    def queue_reads(self) -> None:
        """Have the candidates of a pass that has just been started follow it to the host."""
        nodes = self._nodes
        if not self._is_hidden or nodes.num_rows != self._num_rows:
            return
        for index, tensor in enumerate((nodes.tokens, nodes.logits, nodes.probabilities)):
            target = self._buffer.address + index * self._results.strides[0]
            self._queue_read(tensor, target, 0, nodes.num_rows * self._results.strides[1])

    def _queue_read(self, tensor: int, target: int, offset: int, nbytes: int) -> None:
        backend = ggml.ggml_backend_sched_get_tensor_backend(_get_scheduler(self._context), tensor)
        ggml.ggml_backend_tensor_get_async(backend, tensor, target, offset, nbytes)

    def end(self) -> bool:
        """Return whether the pass has left its logits on the device."""
        was_hidden = self._is_hidden
        self._is_active = False
        self._is_hidden = False
        if self._logits_name is not None:
            self._logits_name.value = self._nodes.all_logits
        return was_hidden

    def read(self) -> DeviceLogits | NDArray[np.float32]:
        """Return the logits that a finished pass has left, until the next. Raises `RuntimeError`.

        Backends choose their kernels by the number of rows. So for each number, the first and the
        last row are compared with all their logits. If they differ, those are used from then on.
        """
        num_rows = self._nodes.num_rows
        if num_rows != self._num_rows:
            raise RuntimeError("llama.cpp has overwritten the logits of a batch")
        # A step may keep these beyond its next pass.
        tokens, logits, probabilities = self._results[:, :num_rows].copy()
        # The likeliest token has 1 / total. A device that gives 0 instead of NaN is no better.
        largest = np.maximum.reduce(probabilities, axis=1).tolist()
        totals = np.array([1 / value if value > 0 else np.nan for value in largest], np.float32)
        candidates = Candidates(tokens.view(np.int32), logits, totals)
        self._num_runs += 1
        if self._num_runs in _CHECKED_RUNS and (num_rows, self._num_runs) not in self._checked:
            self._checked.add((num_rows, self._num_runs))
            rows = sorted({0, num_rows - 1})
            if not _are_right(candidates.take(rows), self._read_rows(rows)):
                log.warning("the device's top-k is wrong, so sampling reads all logits from now on")
                self._is_broken = True
                return self._read_rows(range(num_rows))
        return DeviceLogits(candidates, self._read_rows)

    def _read_rows(self, rows: Sequence[int]) -> NDArray[np.float32]:
        """Read into llama.cpp's own pinned buffer, which has room for all rows of the pass."""
        if not rows:
            return np.empty((0, self._vocab_size), np.float32)
        buffer = llama.llama_get_logits(self._context)
        start = ctypes.addressof(buffer.contents)
        row_bytes = 4 * self._vocab_size
        for index, row in enumerate(rows):
            target = start + index * row_bytes
            self._queue_read(self._nodes.all_logits, target, row * row_bytes, row_bytes)
        llama.llama_synchronize(self._context)
        return view_floats(start, len(rows), self._vocab_size)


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
        floor = logits.min()
        expected = np.exp(row - row.max()).sum(dtype=np.float64)
        if not (
            len(set(tokens.tolist())) == len(tokens)
            and np.array_equal(row.take(tokens, mode="clip"), logits)
            and np.count_nonzero(row > floor) == np.count_nonzero(logits > floor)
            and abs(total - expected) <= TOTAL_TOLERANCE * total
        ):
            return False
    return True
