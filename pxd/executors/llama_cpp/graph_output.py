"""Reads hidden states from llama.cpp's graph, which would otherwise reuse their memory.

llama.h offers `cb_eval` for this, but calls it for each of a token's thousands of nodes, while the
GPU idles. A backend sampler is called only when a graph is built. This one samples nothing, and
marks a tensor as an output of the graph.
"""

import ctypes

import numpy as np
from numpy.typing import NDArray

from pxd.executors.llama_cpp.library import ggml, llama

_UNUSED_SEQUENCE = 255
"""A sampler limits the outputs of its sequence, so it gets one that never runs."""


class GraphOutput:
    """Keeps the tensor `name` in the graphs of one context. Close it after that context."""

    def __init__(self, name: bytes) -> None:
        self._name = name
        self._tensor: int | None = None
        self._interface = llama.llama_sampler_i(
            backend_init=llama.llama_sampler_i_backend_init(lambda *_: True),
            backend_apply=llama.llama_sampler_i_backend_apply(self._mark_output),
        )
        self._chain = llama.llama_sampler_chain_init(llama.llama_sampler_chain_default_params())
        llama.llama_sampler_chain_add(self._chain, llama.llama_sampler_init(self._interface, None))
        chain = ctypes.cast(self._chain, ctypes.c_void_p)
        self.samplers = ctypes.pointer(llama.llama_sampler_seq_config(_UNUSED_SEQUENCE, chain))
        """For `llama_context_params`."""

    def _mark_output(self, _sampler: object, _context: int, graph: int, _data: object) -> None:
        self._tensor = ggml.ggml_graph_get_tensor(graph, self._name)
        if self._tensor:  # llama.cpp first tries a sampler on a graph without a model.
            ggml.ggml_set_output(self._tensor)

    def read(self, tokens: int, width: int) -> NDArray[np.float32]:
        """Copy the tensor ``(tokens, width)`` out of the latest graph, which must have finished.

        Raises:
            RuntimeError: That graph lacks the tensor, or has computed only a part of the batch.
        """
        values = np.empty((tokens, width), np.float32)
        if not self._tensor or ggml.ggml_nbytes(self._tensor) != values.nbytes:
            raise RuntimeError(f"llama.cpp's graph has no {self._name.decode()} of {tokens} tokens")
        ggml.ggml_backend_tensor_get(self._tensor, values.ctypes.data, 0, values.nbytes)
        return values

    def close(self) -> None:
        llama.llama_sampler_free(self._chain)
