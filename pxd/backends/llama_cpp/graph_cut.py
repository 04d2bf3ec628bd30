"""Cuts a stage out of each graph that llama.cpp builds. `dataflow.py` explains the idea.

Between two stages, each token has a *row* of float32: its values of the crossing tensors, side by
side, and then its id, which some layers read. A first stage's rows have the embeddings.

Because a stage keeps the whole model's structure, the host needs a little longer for a step of a
new shape and for saving a state or a block, and a last stage has more host buffers for logits.
"""

from collections import deque
from functools import cache, partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.backends.llama_cpp.absent import NOWHERE
from pxd.backends.llama_cpp.dataflow import Cut, Mask
from pxd.backends.llama_cpp.expert_scaling import find_expert_scalings, replace_expert_scalings
from pxd.backends.llama_cpp.graph import (
    OP_NONE,
    OP_SCALE,
    OP_VIEW,
    Addresses,
    Graph,
    GraphTensors,
    HostBuffer,
    read_tensor,
)
from pxd.backends.llama_cpp.library import device_buffer_type, find_gpus, ggml
from pxd.backends.llama_cpp.structs import INPUT_FLAG, tensor_at
from pxd.backends.llama_cpp.tensor_names import is_cache_name, layer_at
from pxd.executors.protocol import ModelRefused
from pxd.models.gguf.layer_loop import LayerLoop

Floats = NDArray[np.float32]

_MAX_CACHED_EDITS = 8
_TIMES_ONE = (int(np.float32(1).view(np.int32)),)  # SCALE's factor. Its bias, which follows, is 0.
_ID_SCALE = 2.0**-20  # It is exact, and keeps an id from hiding errors from the health check.


class CrossingTensor(NamedTuple):
    label: str  # see `GraphTensors.label`
    width: int  # float32 values for each token


Crossing = tuple[CrossingTensor, ...]


class GraphPart(NamedTuple):
    """A stage's layers, and what enters and leaves them by the model's description."""

    layers: range
    loop: LayerLoop
    inputs: Crossing
    outputs: Crossing  # none on the last stage

    def owns(self, address: int) -> bool:
        """Whether the stage holds this cache tensor."""
        layer = layer_at(self.loop, address)
        return layer < 0 or layer in self.layers


def row_width(crossing: Crossing) -> int:
    return sum(tensor.width for tensor in crossing) + 1


def join_rows(values: list[Floats], tokens: NDArray[np.int32], out: Floats | None = None) -> Floats:
    """Return the rows of tensors ``(tokens, width)`` and ids ``(tokens,)``."""
    # Arithmetic and casts in NumPy are slow right after a pass, which has emptied the CPU's caches.
    ids = np.array([[_ID_SCALE * token] for token in tokens.tolist()], np.float32)
    return np.concatenate([*values, ids], axis=1, out=out)


def read_token_ids(rows: Floats, vocab_size: int) -> NDArray[np.int32]:
    ids = (value / _ID_SCALE for value in rows[:, -1].tolist())
    # A health check or a peer may send any value, NaN included.
    return np.array([int(min(id_, vocab_size - 1)) if id_ > 0 else 0 for id_ in ids], np.int32)


class _Edit(NamedTuple):
    """What to change in a graph. Graphs for other numbers of tokens mostly need the same."""

    tensors: GraphTensors
    wiring: bytes  # see `_read_wiring`
    inputs: list[int]  # by number
    outputs: list[int]  # by number
    is_incoming_view: Mask  # the previous stage's views of the inputs, and its writes into them
    is_unused_input: Mask  # llama.cpp's own, such as the mask of another stage's layers
    is_dropped: Mask
    nodes: Addresses
    leaves: Addresses
    expert_scalings: Addresses


class GraphCutter:
    """Cuts the graphs of one context, of at most `max_tokens` tokens, and moves what crosses."""

    def __init__(self, part: GraphPart, max_tokens: int) -> None:
        self._part = part
        self._buffers = [HostBuffer(4 * max_tokens * tensor.width) for tensor in part.inputs]
        self._input_rows = [
            buffer.data.view(np.float32).reshape(-1, tensor.width)
            for buffer, tensor in zip(self._buffers, part.inputs, strict=True)
        ]
        self._layer_at = cache(partial(layer_at, part.loop))
        self._device_buffer = _empty_buffer(device_buffer_type())
        self._edits: deque[tuple[bytes, _Edit]] = deque(maxlen=_MAX_CACHED_EDITS)
        self._is_loading = True
        self._rejection: ModelRefused | None = None
        # The addresses of the crossing tensors in the latest graph.
        self._inputs: list[int] = []
        self._outputs: list[int] = []

    def cut(self, graph: Graph) -> None:
        """Edit a graph that llama.cpp has just built. After loading, a wrong one is fatal."""
        try:
            edit = self._find_edit(graph)
            if self._part.layers.start:
                _check_labels(edit.tensors, edit.inputs, self._part.inputs)
            _check_labels(edit.tensors, edit.outputs, self._part.outputs)
        except ModelRefused as rejection:
            if not self._is_loading:
                raise
            self._rejection = rejection  # A new context only measures its graphs, and runs none.
            return
        self._drop_other_stages(graph, edit)
        self._connect(graph, edit)
        if edit.expert_scalings.size and not find_gpus():
            replace_expert_scalings(graph, edit.expert_scalings)

    def finish_loading(self) -> None:
        """Raise `ModelRefused` if a graph of the new context differs from the description."""
        self._is_loading = False
        if self._rejection:
            raise self._rejection

    def measure_cache_share(self) -> float:
        """Return the stage's fraction of the bytes of all layers' caches."""
        _, edit = self._edits[0]
        addresses = edit.tensors.weights_and_caches.tolist()
        caches = [address for address in addresses if is_cache_name(tensor_at(address).name)]
        own_bytes: int = sum(map(ggml.ggml_nbytes, filter(self._part.owns, caches)))
        all_bytes: int = sum(map(ggml.ggml_nbytes, caches))
        return own_bytes / max(all_bytes, 1)

    def write(self, rows: Floats) -> None:
        """Set the input of the next batch to `rows`, which may lack their ids."""
        start = 0
        for target in self._input_rows:
            end = start + target.shape[1]
            target[: len(rows)] = rows[:, start:end]
            start = end

    def check_sizes(self, num_tokens: int) -> None:
        """Raise `RuntimeError` unless all of a batch's tokens were in the latest graph."""
        sizes = [ggml.ggml_nbytes(address) for address in self._inputs + self._outputs]
        described = self._part.inputs + self._part.outputs
        if sizes != [4 * num_tokens * tensor.width for tensor in described]:
            raise RuntimeError(f"llama.cpp's graph has no hidden states for {num_tokens} tokens")

    def read(self, tokens: NDArray[np.int32], out: Floats | None = None) -> Floats:
        """Copy the output ``(tokens, row_width)`` out of the latest graph, once it has finished."""
        arrays = [np.empty((len(tokens), width), np.float32) for _, width in self._part.outputs]
        for address, array in zip(self._outputs, arrays, strict=True):
            read_tensor(address, array)
        return join_rows(arrays, tokens, out)

    def _find_edit(self, graph: Graph) -> _Edit:
        addresses = graph.nodes().tobytes() + graph.leaves().tobytes()
        for known_addresses, edit in self._edits:
            # Only with the same addresses does `edit.tensors` read this graph.
            if known_addresses == addresses and edit.wiring == _read_wiring(edit.tensors):
                return edit
        edit = _plan_edit(graph, GraphTensors(graph, self._layer_at), self._part)
        self._edits.appendleft((addresses, edit))
        return edit

    def _drop_other_stages(self, graph: Graph, edit: _Edit) -> None:
        # llama.cpp gives up flash attention and other fused operations unless those of all layers
        # are on the device. So the dropped nodes stay, as leaves that seem to lie there.
        edit.tensors.write("op", edit.is_dropped, OP_NONE)
        edit.tensors.write("buffer", edit.is_dropped, self._device_buffer)
        edit.tensors.write("data", edit.is_dropped, NOWHERE)
        # llama.cpp fills all its inputs, but ggml notices that one has outgrown its memory only if
        # a node uses it. So each unused one gets a view, which costs nothing.
        unused = edit.tensors.addresses[edit.is_unused_input].tolist()
        views = [ggml.ggml_transpose(graph.arena, address) for address in unused]
        for view in views:
            ggml.ggml_build_forward_expand(graph.pointer, view)
        graph.replace(np.append(np.array(views, np.uintp), edit.nodes), edit.leaves)

    def _connect(self, graph: Graph, edit: _Edit) -> None:
        self._inputs = edit.tensors.addresses[edit.inputs].tolist()
        self._outputs = edit.tensors.addresses[edit.outputs].tolist()
        for address in self._outputs:
            ggml.ggml_set_output(address)  # Otherwise, later nodes would reuse its memory.
        for address, buffer in zip(self._inputs, self._buffers, strict=True):
            source = ggml.ggml_dup_tensor(graph.arena, address)
            ggml.ggml_set_input(source)
            buffer.attach(source)
            ggml.ggml_build_forward_expand(graph.pointer, source)
            # Edit the node in place, so that all its users get the new values. A plain copy would
            # do, but for that, ggml wakes all CPU threads, which then spin while the GPU computes.
            node = tensor_at(address)
            node.op = OP_SCALE
            node.op_params = _TIMES_ONE
            node.src = (source,)
        for view in map(tensor_at, edit.tensors.addresses[edit.is_incoming_view].tolist()):
            view.op = OP_VIEW  # If it worked in place, the input already has its result.
            view.src = (view.view_src,)


def _plan_edit(graph: Graph, tensors: GraphTensors, part: GraphPart) -> _Edit:
    dataflow = tensors.dataflow
    addresses = tensors.addresses
    start = dataflow.find_cut(part.layers.start) if part.layers.start else Cut(0, [tensors.lookup])
    end = dataflow.find_cut(part.layers.stop) if part.outputs else Cut(len(addresses), [])
    if start is None or end is None:
        raise ModelRefused("llama.cpp's graph on this device cannot be cut at these layers")

    is_computed = dataflow.find_computed(start.position, end.position)
    is_needed = is_computed | dataflow.find_operands(is_computed)
    is_needed[start.crossing] = True  # Some only pass through.
    is_input = (tensors.read("flags") & INPUT_FLAG) != 0
    is_kept = is_needed | is_input
    has_memory = tensors.read("view_src") == 0
    is_dropped = ~is_kept & has_memory
    is_leaf = is_kept & (tensors.read("op") == OP_NONE)
    own_weights_and_caches = np.intersect1d(
        tensors.weights_and_caches, tensors.read("src")[is_computed]
    )
    nodes = graph.nodes()
    return _Edit(
        tensors=tensors,
        wiring=_read_wiring(tensors),
        inputs=start.crossing,
        outputs=end.crossing,
        is_incoming_view=is_needed & ~is_computed & ~has_memory,
        is_unused_input=is_input & ~is_needed,
        is_dropped=is_dropped,
        nodes=nodes[is_kept[tensors.numbers_of(nodes)]],
        leaves=np.concatenate([addresses[is_leaf], own_weights_and_caches, addresses[is_dropped]]),
        expert_scalings=find_expert_scalings(tensors, is_computed),
    )


def _read_wiring(tensors: GraphTensors) -> bytes:
    """Return each tensor's operands, and whose memory it uses."""
    return tensors.read("src").tobytes() + tensors.read("view_src").tobytes()


def _check_labels(tensors: GraphTensors, numbers: list[int], described: Crossing) -> None:
    """A graph depends on its device, and no health check would notice that two stages disagree
    about a row. So each must agree with the description, which is made without any GPU."""
    labels = [tensors.label(number) for number in numbers]
    expected = [tensor.label for tensor in described]
    if labels != expected:
        raise ModelRefused(f"on this device, {labels} cross the cut instead of {expected}")


@cache
def _empty_buffer(buffer_type: int) -> int:
    return int(ggml.ggml_backend_buft_alloc_buffer(buffer_type, 0))
