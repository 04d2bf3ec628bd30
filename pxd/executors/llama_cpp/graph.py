"""Gives access to the graphs that llama.cpp builds, before they are allocated and run.

llama.h offers `cb_eval`, but calls it for each of a token's thousands of nodes, while the GPU
idles. A backend sampler is called only when a graph is built, so one of those serves as the hook.

Tensors are passed around as their C addresses; `tensor_at` gives the struct at an address.
"""

import ctypes
from collections.abc import Callable
from itertools import count
from typing import NamedTuple

import numpy as np

from pxd.executors.llama_cpp.library import GgmlTensor, ggml, llama

INPUT_FLAG = 1  # GGML_TENSOR_FLAG_INPUT
TOKEN_IDS = b"inp_tokens"
"""The name of the input tensor with a batch's token ids."""
_UNUSED_SEQUENCE = 255
"""A sampler limits the outputs of its sequence, so it gets one that never runs."""


def _op_code(name: bytes) -> int:
    """Return the value that an operator has in this build's `enum ggml_op`."""
    return next(code for code in count() if ggml.ggml_op_name(code) == name)


OP_CONT = _op_code(b"CONT")
OP_GET_ROWS = _op_code(b"GET_ROWS")
OP_RESHAPE = _op_code(b"RESHAPE")

tensor_at = GgmlTensor.from_address


class _GgmlGraph(ctypes.Structure):
    """The beginning of `ggml_cgraph`."""

    _fields_ = (
        ("size", ctypes.c_int),
        ("n_nodes", ctypes.c_int),
        ("n_leafs", ctypes.c_int),
        ("nodes", ctypes.POINTER(ctypes.c_void_p)),
        ("grads", ctypes.c_void_p),
        ("grad_accs", ctypes.c_void_p),
        ("leafs", ctypes.POINTER(ctypes.c_void_p)),
    )


class Graph(NamedTuple):
    """A graph, which is valid until its context builds another. Tensors go by their addresses."""

    pointer: int  # the `ggml_cgraph`
    arena: int  # the `ggml_context` that holds its tensors
    logits: int

    def nodes(self) -> list[int]:
        """Return the operations, in the order in which they run."""
        graph = _GgmlGraph.from_address(self.pointer)
        return list(graph.nodes[: graph.n_nodes])

    def leaves(self) -> list[int]:
        """Return the weights, caches and inputs."""
        graph = _GgmlGraph.from_address(self.pointer)
        return list(graph.leafs[: graph.n_leafs])


def is_embedding_lookup(tensor: GgmlTensor) -> bool:
    """Whether a node looks up the batch's token ids in the embedding table."""
    if tensor.op != OP_GET_ROWS:
        return False
    names = [tensor_at(source).name for source in tensor.src[:2]]
    return names == [b"token_embd.weight", TOKEN_IDS]


def is_identity(tensor: GgmlTensor) -> bool:
    """Whether a node has the values of its first source, if all tokens are outputs."""
    if tensor.op == OP_GET_ROWS:
        # This node selects the rows of the tokens that are outputs.
        return bool(tensor_at(tensor.src[1]).name == b"out_ids")
    return bool(tensor.op == OP_RESHAPE)


def skip_identities(address: int) -> int:
    """Return the tensor that has computed the values of this one."""
    while is_identity(tensor := tensor_at(address)):
        address = tensor.src[0]
    return address


class GraphHook:
    """Calls `on_graph` with each graph of one context. Close the hook after that context.

    `on_graph` is called from C, which ignores exceptions.
    """

    def __init__(self, on_graph: Callable[[Graph], None]) -> None:
        def apply(_sampler: object, arena: int, pointer: int, data: ctypes.c_void_p) -> None:
            # `data` begins with a pointer to the sampler's row of logits. That row is a view of a
            # padded copy of the model's logits, so those are two sources back.
            logits_row = ctypes.cast(data, ctypes.POINTER(ctypes.c_void_p))
            padded_logits = tensor_at(logits_row[0]).src[0]
            if padded_logits:  # llama.cpp first tries a sampler on a graph without a model.
                logits_row[0] = None  # Nothing is sampled, so the graph needs no such copy.
                on_graph(Graph(pointer, arena, tensor_at(padded_logits).src[0]))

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
    """Memory for an input tensor, which NumPy sees as the bytes `data`. Raises `MemoryError`."""

    def __init__(self, nbytes: int) -> None:
        buffer_type = ggml.ggml_backend_cpu_buffer_type()
        self._buffer = ggml.ggml_backend_buft_alloc_buffer(buffer_type, max(nbytes, 1))
        if not self._buffer:
            raise MemoryError(f"no memory for an input of {nbytes:,} bytes")
        self._base = ggml.ggml_backend_buffer_get_base(self._buffer)
        memory = (ctypes.c_uint8 * nbytes).from_address(self._base)
        self.data = np.frombuffer(memoryview(memory), np.uint8)

    def attach(self, tensor: int) -> None:
        """Place a tensor that has no memory yet at the start of the buffer."""
        ggml.ggml_backend_tensor_alloc(self._buffer, tensor, self._base)

    def __del__(self) -> None:
        ggml.ggml_backend_buffer_free(self._buffer)
