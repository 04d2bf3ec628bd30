"""Checks that the same tensors cross a model's cuts on any device, and with any batch.

A device changes llama.cpp's graph only through the fused operations that it lacks. So the simulated
card stands in for all devices, by refusing some of those.
"""

import ctypes
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import NamedTuple

from pxd.backends.llama_cpp.context import ContextOptions, ContextSize, LlamaContext
from pxd.backends.llama_cpp.graph import Graph, GraphTensors
from pxd.backends.llama_cpp.graph_cut import Crossing
from pxd.backends.llama_cpp.library import declare, find_gpus, ggml
from pxd.backends.llama_cpp.model import simulate
from pxd.backends.llama_cpp.sizes import measure_layers
from pxd.backends.llama_cpp.splits import find_splits
from pxd.backends.llama_cpp.stage_header import count_layers
from pxd.backends.llama_cpp.structs import tensor_at
from pxd.backends.llama_cpp.tensor_names import layer_at
from pxd.models.formats.gguf import GgufHeader, read_header
from pxd.models.gguf.layer_loop import read_layer_loop
from tests.simulated_card.card import SimulatedCard


class Shape(NamedTuple):
    tokens: int
    sequences: int
    outputs: int


class Setup(NamedTuple):
    options: ContextOptions = ContextOptions()
    missing_ops: bytes = b""  # a regex for what the card lacks; without one, there is no card


class BackendDevice(ctypes.Structure):
    """The beginning of `ggml_backend_device`."""

    _fields_ = tuple(
        (name, ctypes.c_void_p)
        for name in (
            *("get_name", "get_description", "get_memory", "get_type", "get_props", "init_backend"),
            *("get_buffer_type", "get_host_buffer_type", "buffer_from_host_ptr", "supports_op"),
        )
    )


SupportsOp = ctypes.CFUNCTYPE(ctypes.c_bool, ctypes.c_void_p, ctypes.c_void_p)
graph_reserve = declare(
    "_Z19llama_graph_reserveP13llama_contextjjj",
    ctypes.c_void_p,
    ctypes.c_void_p,
    *[ctypes.c_uint32] * 3,
)
"""Builds a context's graph for a `Shape`."""
SHAPES = Shape(13, 1, 13), Shape(1, 1, 1), Shape(2, 1, 2), Shape(128, 1, 1)
SETUPS = (
    Setup(),
    Setup(ContextOptions(flash_attention=False)),
    Setup(ContextOptions(feeds_mtp=True)),
    Setup(missing_ops=b"DSV4_HC|TOP_K_MASK|FLASH"),
    Setup(missing_ops=b"DSV4_HC_POST|TOP_K_MASK"),
    Setup(missing_ops=b"DSV4_HC_(PRE|COMB)"),
)


def check_same_cuts(file: Path) -> None:
    """Compare each cut with the model's description, and what feeds it with the first graph's."""
    header = read_header(file)
    described = find_splits(header).crossing
    for crossing in described.values():
        assert len(dict(crossing)) == len(crossing), f"a swap within {crossing} would be silent"
    is_paged = measure_layers(simulate(header), header, ContextOptions()).is_paged
    size = ContextSize(1024, 1, batch=128, holds_prefixes=is_paged)
    graphs: list[tuple[GraphTensors, dict[int, int]]] = []
    loop = read_layer_loop(header, count_layers(header))

    def read(graph: Graph) -> None:
        graphs.append((GraphTensors(graph, partial(layer_at, loop)), trace_weights(graph, header)))

    expected_weights = None
    for setup in SETUPS:
        with (
            card_without(setup.missing_ops, file.parent) if setup.missing_ops else nullcontext(),
            closing(LlamaContext(simulate(header), size, setup.options, read)) as context,
        ):
            for shape in SHAPES:
                graphs.clear()
                graph_reserve(context.pointer, *shape)
                [(tensors, feeds)] = graphs
                weights = [
                    feeds[tensor] for tensor in check_graph(tensors, described, shape.tokens)
                ]
                expected_weights = expected_weights or weights
                assert weights == expected_weights, f"other weights feed a cut: {setup}, {shape}"


def trace_weights(graph: Graph, header: GgufHeader) -> dict[int, int]:
    """Return the weights that feed each tensor, as a set of bits."""
    # MiniMax M3 skips its indexer without flash attention.
    bits = {name.encode(): 1 << i for i, name in enumerate(header.tensors) if "index" not in name}
    feeds = {leaf: bits.get(tensor_at(leaf).name, 0) for leaf in graph.leaves().tolist()}
    for node in graph.nodes().tolist():
        feeds[node] = 0
        for source in filter(None, tensor_at(node).src):
            feeds[node] |= feeds[source]
    return feeds


def check_graph(
    tensors: GraphTensors, described: dict[int, Crossing], num_tokens: int
) -> list[int]:
    """Check the labels and widths of all crossing tensors, and return their addresses."""
    all_addresses = []
    for layer, expected in described.items():
        cut = tensors.dataflow.find_cut(layer)
        assert cut, f"no cut before layer {layer}"
        addresses = tensors.addresses[cut.crossing].tolist()
        widths = [ggml.ggml_nbytes(address) / 4 / num_tokens for address in addresses]
        crossing = tuple(zip(map(tensors.label, cut.crossing), widths, strict=True))
        assert crossing == expected, f"{crossing} cross instead of {expected}"
        all_addresses += addresses
    return all_addresses


@contextmanager
def card_without(ops: bytes, directory: Path) -> Iterator[None]:
    with SimulatedCard(directory / "card").plugged_in():
        [card] = map(BackendDevice.from_address, find_gpus())
        original = card.supports_op

        def supports(device: int, node: int) -> bool:
            is_missing = re.match(ops, ggml.ggml_op_name(tensor_at(node).op))
            return not is_missing and SupportsOp(original)(device, node)

        card.supports_op = ctypes.cast(SupportsOp(supports), ctypes.c_void_p)
        try:
            yield
        finally:
            card.supports_op = original
