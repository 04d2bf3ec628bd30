"""Gives access to the graphs that llama.cpp builds, before they are allocated and run.

llama.h offers `cb_eval`, but calls it for each of a token's thousands of nodes, while the GPU
idles. A backend sampler is called only when a graph is built, so one of those serves as the hook.

Tensors are passed around as their C addresses; `tensor_at` gives the struct at an address.
"""

import ctypes
import re
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.backends.llama_cpp.dataflow import Dataflow, Indices, Mask
from pxd.backends.llama_cpp.library import abort_on_error, ggml, llama, pinned_buffer_type
from pxd.backends.llama_cpp.structs import TENSOR_ALIGNMENT, CGraph, GgmlTensor, tensor_at
from pxd.backends.llama_cpp.tensor_names import EMBEDDING_TABLE
from pxd.executors.protocol import ModelRefused

Addresses = NDArray[np.uintp]
OnGraph = Callable[["Graph"], None]

_UNUSED_SEQUENCE = 255
"""A sampler limits the outputs of its sequence, so it gets one that never runs."""


def _op_code(name: bytes) -> int:
    """Return the value that an operator has in this build's `enum ggml_op`."""
    return next(code for code in count() if ggml.ggml_op_name(code) == name)


OP_NONE = _op_code(b"NONE")
OP_GET_ROWS = _op_code(b"GET_ROWS")
OP_MUL = _op_code(b"MUL")
OP_OUT_PROD = _op_code(b"OUT_PROD")
OP_SCALE = _op_code(b"SCALE")
OP_VIEW = _op_code(b"VIEW")
_VIEW_OPS = [_op_code(name) for name in (b"VIEW", b"RESHAPE", b"PERMUTE", b"TRANSPOSE")]
_TENSOR_DTYPE = np.dtype(GgmlTensor)


def read_words(address: int, length: int) -> Addresses:
    """Copy a C array of pointers or sizes."""
    return np.frombuffer(ctypes.string_at(address, length * np.uintp().itemsize), np.uintp)


def view_floats(address: int, rows: int, width: int) -> NDArray[np.float32]:
    """Return a C array without a copy."""
    values = (ctypes.c_float * (rows * width)).from_address(address)
    return np.frombuffer(memoryview(values), np.float32).reshape(rows, width)


def read_tensor(tensor: int, target: NDArray[Any]) -> None:
    """Fill a contiguous array that is not empty with a tensor's first bytes."""
    start = ctypes.c_char.from_buffer(target.data)  # `target.ctypes` takes longer than the copy.
    ggml.ggml_backend_tensor_get(tensor, ctypes.addressof(start), 0, target.nbytes)


class Graph(NamedTuple):
    """A graph, which is valid until its context builds another."""

    pointer: int  # the `ggml_cgraph`
    arena: int  # the `ggml_context` that holds its inputs and operations
    logits: int

    def nodes(self) -> Addresses:
        """Return the operations, in the order in which they run."""
        graph = CGraph.from_address(self.pointer)
        return read_words(graph.nodes, graph.n_nodes)

    def leaves(self) -> Addresses:
        """Return the weights, caches and inputs."""
        graph = CGraph.from_address(self.pointer)
        return read_words(graph.leafs, graph.n_leafs)

    def replace(self, nodes: Addresses, leaves: Addresses) -> None:
        """Overwrite both lists. Raises `RuntimeError` if one is too long."""
        graph = CGraph.from_address(self.pointer)
        if max(len(nodes), len(leaves)) > graph.size:
            raise RuntimeError(f"llama.cpp's graph has room for only {graph.size} tensors")
        graph.n_nodes = len(nodes)
        graph.n_leafs = len(leaves)
        ctypes.memmove(graph.nodes, nodes.tobytes(), nodes.nbytes)
        ctypes.memmove(graph.leafs, leaves.tobytes(), leaves.nbytes)


class GraphTensors:
    """A graph's inputs and operations, numbered as in its `dataflow`."""

    def __init__(self, graph: Graph, layer_at: Callable[[int], int]) -> None:
        """Read a graph within its hook, before ggml rewires it. Raises `ModelRefused`."""
        self._start: int = ggml.ggml_get_mem_buffer(graph.arena)
        self._size: int = ggml.ggml_get_mem_size(graph.arena)
        leaves = graph.leaves()
        self.weights_and_caches = np.sort(leaves[~self._is_in_arena(leaves)])
        # The arena fills upwards, so this is the order of their creation.
        self.addresses = np.sort(np.append(graph.nodes(), leaves[self._is_in_arena(leaves)]))
        # Lay a struct over each address at which one could begin. `_slots` picks the real ones.
        self._slots = (self.addresses - self._start).astype(np.intp) // TENSOR_ALIGNMENT
        memory = memoryview((ctypes.c_char * self._size).from_address(self._start))
        self._structs: NDArray[Any] = np.ndarray(
            self._slots[-1] + 1, _TENSOR_DTYPE, memory, strides=TENSOR_ALIGNMENT
        )
        self.dataflow, self.lookup = self._read_dataflow(layer_at)

    def read(self, field: str) -> NDArray[Any]:
        """Return a field of `GgmlTensor` for all tensors."""
        return np.asarray(self._structs[field][self._slots])

    def write(self, field: str, is_chosen: Mask, value: int) -> None:
        self._structs[field][self._slots[is_chosen]] = value

    def numbers_of(self, addresses: Addresses) -> Indices:
        return np.searchsorted(self.addresses, addresses)

    def label(self, number: int) -> str:
        """Return what identifies a tensor in the graphs of any device and batch."""
        name = tensor_at(int(self.addresses[number])).name.decode(errors="replace")
        name = re.sub(r"node_\d+", "node", name)  # ggml numbers those without a name.
        first, last = self.dataflow.find_lifetime(number)
        return f"{name} (layers {first} to {last})"

    def _is_in_arena(self, addresses: Addresses) -> Mask:
        return (addresses >= self._start) & (addresses < self._start + self._size)

    def _read_dataflow(self, layer_at: Callable[[int], int]) -> tuple[Dataflow, int]:
        """Also return the *lookup*: the tensor that turns token ids into embeddings."""
        ops = self.read("op")
        operands = self.read("src")
        users, columns = np.nonzero(operands)
        sources = operands[users, columns]
        is_in_arena = self._is_in_arena(sources)
        is_edge = is_in_arena & (sources != self.addresses[users])  # A cast is its own operand.

        readers = users[~is_in_arena]
        layers = np.array([layer_at(address) for address in self.weights_and_caches.tolist()])
        layers = layers[np.searchsorted(self.weights_and_caches, sources[~is_in_arena])]
        # The table belongs to the first layer where it is looked up, but not as a tied `lm_head`.
        lookups = readers[(layers == EMBEDDING_TABLE) & (ops[readers] == OP_GET_ROWS)]
        if not lookups.size or tensor_at(int(operands[lookups[0], 1])).name != b"inp_tokens":
            raise ModelRefused("it does not look up embeddings")
        # So does the input that takes the lookup's place for images. It follows the token ids.
        inputs = np.arange(int(self.numbers_of(operands[lookups[0], 1])), lookups[0])
        embeddings = np.append(lookups, inputs[self.read("type")[inputs] == llama.GGML_TYPE_F32])

        viewed = self.read("view_src")
        dataflow = Dataflow(
            nbytes=self.read("ne")[:, -1] * self.read("nb")[:, -1].astype(np.intp),
            roots=self.numbers_of(np.where(self._is_in_arena(viewed), viewed, self.addresses)),
            is_view=np.isin(ops, _VIEW_OPS),
            sources=self.numbers_of(sources[is_edge]),
            users=users[is_edge],
            readers=np.append(embeddings, readers[layers >= 0]),
            read_layers=np.append(np.zeros_like(embeddings), layers[layers >= 0]),
        )
        return dataflow, int(lookups[0])


class GraphHook:
    """Calls `editors` with each graph of one context. Close the hook after that context.

    An exception in one of them ends the process, as llama.cpp would run the graph anyway.
    """

    def __init__(self, editors: Sequence[OnGraph]) -> None:
        @abort_on_error()
        def apply(_sampler: object, arena: int, pointer: int, data: ctypes.c_void_p) -> None:
            # `data` begins with a pointer to the sampler's row of logits. That row is a view of a
            # padded copy of the model's logits.
            logits_row = ctypes.cast(data, ctypes.POINTER(ctypes.c_void_p))
            padded_logits = tensor_at(logits_row[0]).src[0]
            if padded_logits:  # llama.cpp first tries a sampler on a graph without a model.
                logits_row[0] = None  # Nothing is sampled, so the graph needs no such copy.
                for edit in editors:
                    edit(Graph(pointer, arena, tensor_at(padded_logits).src[0]))

        self._interface = llama.llama_sampler_i(
            backend_init=llama.llama_sampler_i_backend_init(lambda *_: True),
            backend_apply=llama.llama_sampler_i_backend_apply(apply),
        )
        self._chain = llama.llama_sampler_chain_init(llama.llama_sampler_chain_default_params())
        llama.llama_sampler_chain_add(self._chain, llama.llama_sampler_init(self._interface, None))
        chain = ctypes.cast(self._chain, ctypes.c_void_p)
        self.samplers = ctypes.pointer(llama.llama_sampler_seq_config(_UNUSED_SEQUENCE, chain))
        """For `llama_context_params`."""

    def close(self) -> None:
        llama.llama_sampler_free(self._chain)


class HostBuffer:
    """Memory for a tensor's values, which NumPy sees as the bytes `data`. Raises `MemoryError`."""

    def __init__(self, nbytes: int, *, pinned: bool = False) -> None:
        buffer_type = pinned_buffer_type() if pinned else ggml.ggml_backend_cpu_buffer_type()
        self._buffer = ggml.ggml_backend_buft_alloc_buffer(buffer_type, max(nbytes, 1))
        if not self._buffer:
            raise MemoryError(f"no memory for a buffer of {nbytes:,} bytes")
        self.address = ggml.ggml_backend_buffer_get_base(self._buffer)
        memory = (ctypes.c_uint8 * nbytes).from_address(self.address)
        self.data = np.frombuffer(memoryview(memory), np.uint8)

    def attach(self, tensor: int) -> None:
        """Place a tensor that has no memory yet at the start of the buffer."""
        ggml.ggml_backend_tensor_alloc(self._buffer, tensor, self.address)

    def __del__(self) -> None:
        ggml.ggml_backend_buffer_free(self._buffer)
