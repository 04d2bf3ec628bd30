"""Writes hidden states into a stage's graph, and reads them out of it.

llama.cpp takes a stage for a whole model, from token ids to logits. The stage gets placeholder
tokens, and the tensor that enters its first layer is overwritten. `split_proof.py` finds it.

That tensor is the *input port*, and the one that leaves the last layer is the *output port*.
llama.cpp builds new graphs as batches change, so a port says how to find its tensor in any of them.
Tensors are passed around as their C addresses. A *node* is an operation of the graph, and its
*sources* are its operands.
"""

from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.executors.llama_cpp.graph import (
    OP_CONT,
    Graph,
    HostBuffer,
    is_embedding_lookup,
    skip_identities,
    tensor_at,
)
from pxd.executors.llama_cpp.library import ggml


class InputPort(NamedTuple):
    """The tensor to overwrite. Names would not do, as many tensors have none, or share one."""

    node_index: int  # its index in `iter_hidden_state_nodes`
    width: int  # float32 values for each token

    def find(self, graph: Graph) -> int:
        return next(islice(iter_hidden_state_nodes(graph), self.node_index, None))


class OutputPort(NamedTuple):
    """The tensor to read."""

    path: tuple[int, ...]  # for `follow_sources`
    width: int  # float32 values for each token


class StagePorts(NamedTuple):
    """Where a stage's hidden states enter and leave. The default is that of a whole model."""

    input: InputPort | None = None  # None if llama.cpp's own input takes tokens or embeddings
    output: OutputPort | None = None  # None if the stage returns logits

    reads_tokens: bool = False
    """Whether this is a first stage whose layers need the token ids, and so the vocabulary."""


def iter_hidden_state_nodes(graph: Graph) -> Iterator[int]:
    """Yield the lookup of the embeddings, then all nodes that depend on it, in their order."""
    seen: set[int] = set()
    for address in graph.nodes():
        tensor = tensor_at(address)
        is_first_lookup = not seen and is_embedding_lookup(tensor)
        depends_on_lookup = not seen.isdisjoint(tensor.src[:])
        if is_first_lookup or depends_on_lookup:
            seen.add(address)
            yield address


def follow_sources(graph: Graph, path: tuple[int, ...]) -> int:
    """Walk back from the logits, to the source with each index of `path` in turn."""
    address = skip_identities(graph.logits)
    for index in path:
        address = skip_identities(tensor_at(address).src[index])
    return address


class HiddenStateIO:
    """Connects the ports in the graphs of one context, of at most `max_tokens` tokens."""

    def __init__(self, ports: StagePorts, max_tokens: int) -> None:
        self._ports = ports
        # 4 bytes for each float32 value.
        self._buffer = HostBuffer(4 * max_tokens * ports.input.width if ports.input else 0)
        # The ports' tensors in the latest graph.
        self._input: int | None = None
        self._output: int | None = None

    def connect(self, graph: Graph) -> None:
        """Edit a graph that llama.cpp has just built."""
        self._input = self._output = None
        if self._ports.output is not None:
            output = follow_sources(graph, self._ports.output.path)
            # Otherwise, later nodes would reuse its memory.
            ggml.ggml_set_output(output)
            ggml.ggml_set_output(tensor_at(output).view_src or output)
            self._output = output
        if self._ports.input is not None:
            self._input = self._replace_with_input(graph, self._ports.input.find(graph))

    def _replace_with_input(self, graph: Graph, address: int) -> int:
        """Turn a node into a copy of a new input tensor, and return that input."""
        source: int = ggml.ggml_dup_tensor(graph.arena, address)
        ggml.ggml_set_input(source)
        self._buffer.attach(source)
        ggml.ggml_build_forward_expand(graph.pointer, source)
        # Edit the node in place, so that all its consumers get the new values. CONT is a copy.
        node = tensor_at(address)
        node.op = OP_CONT
        node.src = (source,)
        return source

    def write(self, hidden_states: NDArray[np.float32]) -> None:
        """Set the input ``(tokens, width)`` of the next batch."""
        self._buffer.data[: hidden_states.nbytes].view(np.float32)[:] = hidden_states.ravel()

    def check_input(self, hidden_states: NDArray[np.float32]) -> None:
        """Raise `RuntimeError` unless the latest graph has taken all of what `write` was given."""
        _check_size(self._input, hidden_states)

    def read(self, num_tokens: int) -> NDArray[np.float32]:
        """Copy the output ``(tokens, width)`` out of the latest graph, which must have finished.

        Raises:
            RuntimeError: That graph has computed only a part of the batch.
        """
        assert self._ports.output is not None
        values = np.empty((num_tokens, self._ports.output.width), np.float32)
        _check_size(self._output, values)
        ggml.ggml_backend_tensor_get(self._output, values.ctypes.data, 0, values.nbytes)
        return values


def _check_size(tensor: int | None, hidden_states: NDArray[np.float32]) -> None:
    if not tensor or ggml.ggml_nbytes(tensor) != hidden_states.nbytes:
        raise RuntimeError(f"llama.cpp's graph has no hidden states of shape {hidden_states.shape}")
