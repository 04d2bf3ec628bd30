"""Has llama.cpp build a model's graph and fill its inputs, without weights or computation.

`split_proof.py` compares the dry run of a stage with that of the whole model. A tensor is passed
around as its C address, an int. *Leaves* are the graph's weights, caches and inputs; *nodes* are
its operations, and their operands are *sources*. Digests come from `hash`, so they are comparable
only between processes that were forked from the same parent.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from pxd.executors.llama_cpp.context import Batch, ContextOptions, ContextSize, LlamaContext
from pxd.executors.llama_cpp.graph import (
    INPUT_FLAG,
    TOKEN_IDS,
    Graph,
    HostBuffer,
    is_identity,
    skip_identities,
    tensor_at,
)
from pxd.executors.llama_cpp.library import GgmlTensor, ggml
from pxd.executors.llama_cpp.model import simulate
from pxd.executors.llama_cpp.stage_ports import iter_hidden_state_nodes
from pxd.executors.llama_cpp.tensor_names import parse_layer_index, strip_layer_index
from pxd.models.formats.gguf import GgufHeader

NUM_TOKENS = 13
"""The size of the batch: a prime, so that no other dimension is taken for it."""
NO_LAYER = -1
"""The layer of tensors such as the embeddings, which count as coming before layer 0."""
_CELLS = 16_384
"""More than any window or top-k, so that the graph shows those."""
_UNWRITTEN = 0xA5  # Input buffers start with this byte, to show which ones llama.cpp fills.
# The running numbers in names, which differ between a stage and the whole model.
_VARYING_NAME = re.compile(rb"^leaf_\d+|-\d+$")
_SHAPE = slice(GgmlTensor.ne.offset, GgmlTensor.nb.offset)
_OPERATION = slice(GgmlTensor.ne.offset, GgmlTensor.flags.offset)
"""The bytes of a tensor with its shape, strides, operator and parameters."""


class DryRun:
    """A context of a model without weights. Its layer 0 is `first_layer` of the whole model.

    Only for `run_forked`: nothing is freed, and llama.cpp may abort.
    """

    def __init__(self, header: GgufHeader, first_layer: int = 0) -> None:
        self._header = header
        self._first_layer = first_layer
        self.model = simulate(header)
        # The memory of each input tensor, by address. None except during `fill_inputs`.
        self._buffers: dict[int, HostBuffer] | None = None
        size = ContextSize(_CELLS, 1, batch=NUM_TOKENS, outputs=NUM_TOKENS)
        self.context = LlamaContext(self.model, size, ContextOptions(), on_graph=self._on_graph)
        self.context.set_threads(1)

    def _on_graph(self, graph: Graph) -> None:
        """Record a new graph. During `fill_inputs`, also give its inputs memory."""
        self.graph = graph
        """The latest graph. The first has a full KV cache."""
        self._nodes = graph.nodes()
        self._leaves = graph.leaves()
        if self._buffers is None:
            return
        for address in self._leaves:
            if tensor_at(address).flags & INPUT_FLAG:
                buffer = self._buffers[address] = HostBuffer(ggml.ggml_nbytes(address))
                buffer.data[:] = _UNWRITTEN
                buffer.attach(address)
        ggml.ggml_graph_clear(graph.pointer)  # llama.cpp fills the inputs, and computes nothing.

    def fill_inputs(self, inputs: NDArray[Any]) -> set[int]:
        """Run a batch on an emptied graph, and return digests of its masks, positions and so on.

        Args:
            inputs: Token ids ``(NUM_TOKENS,)``, or embeddings ``(NUM_TOKENS, hidden)``.
        """
        self._buffers = {}
        positions = np.arange(NUM_TOKENS, dtype=np.int32)
        sequences = np.zeros(NUM_TOKENS, np.int32)
        self.context.decode(Batch(inputs, positions, sequences, outputs=np.zeros(NUM_TOKENS, bool)))
        buffers = self._buffers
        self._buffers = None
        return {
            hash(buffer.data.tobytes())
            for address, buffer in buffers.items()
            if tensor_at(address).name != TOKEN_IDS and (buffer.data != _UNWRITTEN).any()
        }

    def find_tensor(self, name: bytes) -> int:
        """Return the first tensor with that name. Raises `LookupError`."""
        for address in (*self._leaves, *self._nodes):
            if tensor_at(address).name == name:
                return address
        raise LookupError(f"its graph has no tensor {name.decode()}")

    def compute_digests(self, overrides: Mapping[int, int]) -> dict[int, int]:
        """Return a Merkle digest of each tensor: those with equal digests have equal values.

        Args:
            overrides: The digests of tensors that get their values from elsewhere.
        """
        digests = {address: self._leaf_digest(address) for address in self._leaves}
        digests.update(overrides)
        shapes = {address: bytes(tensor_at(address))[_SHAPE] for address in self._leaves}
        for address in self._nodes:
            tensor = tensor_at(address)
            raw = bytes(tensor)
            shapes[address] = raw[_SHAPE]
            if address in overrides:
                continue
            if is_identity(tensor):
                digests[address] = digests[tensor.src[0]]
                continue
            sources = [(digests[source], shapes[source]) for source in _sources(address)]
            digests[address] = hash((tensor.type, raw[_OPERATION], *sources))
        return digests

    def _leaf_digest(self, address: int) -> int:
        """Identify a leaf in a way that does not depend on how a stage numbers its layers."""
        tensor = tensor_at(address)
        if weight := self._header.tensors.get(tensor.name.decode()):
            return hash(weight)  # It has the place in the file, which a placeholder lacks.
        name = _VARYING_NAME.sub(b"", strip_layer_index(tensor.name))
        return hash((name, self._layer_of(address), tensor.type, *tensor.ne))

    def _layer_of(self, leaf: int) -> int:
        """Return a leaf's layer in the whole model, or `NO_LAYER`."""
        layer = parse_layer_index(tensor_at(leaf).name)
        return NO_LAYER if layer is None else self._first_layer + layer

    def iter_cache_accesses(self) -> Iterator[tuple[int, int]]:
        """Yield the nodes that view or write KV or state, each with the layer that owns that."""
        layers = {}
        for address in self._leaves:
            leaf = tensor_at(address)
            # A leaf that has a buffer and is not a weight is a cache.
            if leaf.buffer and leaf.name.decode() not in self._header.tensors:
                layers[address] = self._layer_of(address)
        for address in self._nodes:
            if (cache := tensor_at(address).view_src) in layers:
                yield address, layers[cache]

    def find_layer_inputs(self) -> dict[int, int]:
        """Return the hidden states that enter each layer, where nothing else does.

        Such a tensor is a dominator: all paths from the embeddings to the logits lead through it.
        """
        # The highest layer whose weights or caches each tensor depends on.
        last_layer = {address: self._layer_of(address) for address in self._leaves}
        for address in self._nodes:
            layers = (last_layer[source] for source in _sources(address))
            last_layer[address] = max(layers, default=NO_LAYER)
        hidden = dict.fromkeys(iter_hidden_state_nodes(self.graph))  # an ordered set
        inputs: dict[int, int] = {}
        # Walk back from the logits. `live` has the tensors that the nodes passed so far still
        # depend on. Whenever that is a single tensor, everything flows through it.
        live = {self.graph.logits}
        for address in reversed(hidden):
            if address not in live:
                continue
            live.remove(address)
            if not live:
                inputs.setdefault(last_layer[address] + 1, skip_identities(address))
            live.update(source for source in _sources(address) if source in hidden)
        return inputs

    def find_path(self, is_target: Callable[[int], bool]) -> tuple[int, ...] | None:
        """Return the shortest path to a target for `follow_sources`; None if there is none."""
        queue = [skip_identities(self.graph.logits)]
        paths: dict[int, tuple[int, ...]] = {queue[0]: ()}
        for address in queue:  # breadth first: the queue grows during the loop
            if is_target(address):
                return paths[address]
            for index, source in enumerate(tensor_at(address).src[:]):
                if source and (origin := skip_identities(source)) not in paths:
                    paths[origin] = (*paths[address], index)
                    queue.append(origin)
        return None


def _sources(address: int) -> list[int]:
    """Return a node's operands. A cast names itself as its destination, which is left out."""
    return [source for source in tensor_at(address).src[:] if source and source != address]
