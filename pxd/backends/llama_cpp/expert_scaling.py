"""Speeds up one operation of a mixture of experts, in the graph of a stage on a CPU.

llama.cpp multiplies each expert's output by its routing weight. ggml's CPU kernel for a product
starts its loop anew whenever the second operand repeats, which here is for every value. That takes
up to a tenth of a pass. An outer product of each row with its one weight gives the same values, and
its kernel is vectorized.
"""

import numpy as np

from pxd.backends.llama_cpp.dataflow import Mask
from pxd.backends.llama_cpp.graph import OP_MUL, OP_OUT_PROD, Addresses, Graph, GraphTensors
from pxd.backends.llama_cpp.library import ggml
from pxd.backends.llama_cpp.structs import tensor_at

_NAME_PREFIX = b"ffn_moe_weighted"
_TO_SINGLE_ROWS = (0, 2, 3, 1)
"""Permutes the shape (width, experts, tokens, 1) to (width, 1, experts, tokens)."""


def find_expert_scalings(tensors: GraphTensors, is_computed: Mask) -> Addresses:
    """Return the products that `replace_expert_scalings` may replace."""
    dataflow = tensors.dataflow
    is_product = is_computed & (tensors.read("op") == OP_MUL)
    # The product's shape will change. Only a view has a shape and strides of its own.
    is_product[dataflow.sources[~dataflow.is_view[dataflow.users]]] = False
    products = tensors.addresses[is_product].tolist()
    return np.array([a for a in products if tensor_at(a).name.startswith(_NAME_PREFIX)], np.uintp)


def replace_expert_scalings(graph: Graph, scalings: Addresses) -> None:
    """Turn each product into an outer product, in place, so that its views stay valid."""
    nodes = graph.nodes()
    leaves = graph.leaves()
    positions = np.flatnonzero(np.isin(nodes, scalings))
    views = []
    for node in map(tensor_at, nodes[positions].tolist()):
        operands = [ggml.ggml_permute(graph.arena, src, *_TO_SINGLE_ROWS) for src in node.src[:2]]
        for view in operands:
            ggml.ggml_build_forward_expand(graph.pointer, view)
        views += operands
        width, num_experts, num_tokens, _ = node.ne
        value_bytes, row_bytes, token_bytes, _ = node.nb
        node.op = OP_OUT_PROD
        node.src = tuple(operands)
        node.ne = (width, 1, num_experts, num_tokens)
        node.nb = (value_bytes, row_bytes, row_bytes, token_bytes)
    # ggml's allocator must meet the two views before the node that reads them.
    graph.replace(np.insert(nodes, positions.repeat(2), np.array(views, np.uintp)), leaves)
