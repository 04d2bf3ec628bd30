"""Describes where a model can be cut, and what crosses there, from its header alone."""

import math
from contextlib import closing, suppress
from functools import partial
from statistics import median
from typing import NamedTuple

from pxd.backends.llama_cpp.context import ContextOptions, ContextSize, LlamaContext
from pxd.backends.llama_cpp.forked import JobFailed, run_forked
from pxd.backends.llama_cpp.graph import OP_GET_ROWS, OP_NONE, Graph, GraphTensors
from pxd.backends.llama_cpp.graph_cut import Crossing, CrossingTensor, GraphPart, row_width
from pxd.backends.llama_cpp.library import llama
from pxd.backends.llama_cpp.model import LlamaModel, simulate
from pxd.backends.llama_cpp.stage_header import EMBEDDING, count_layers
from pxd.backends.llama_cpp.structs import tensor_at
from pxd.backends.llama_cpp.tensor_names import NO_LAYER, layer_at
from pxd.executors.protocol import ModelRefused
from pxd.models.formats.gguf import GgufHeader
from pxd.models.gguf.layer_loop import read_layer_loop
from pxd.worker.checks.cached_results import run_once

NEVER_SPLIT = {"graniteswitch": "special tokens choose the adapters of all its layers"}
"""Architectures whose layers depend on each other outside the graph, with the reason."""
_SIZES = ContextSize(16_384, 1, batch=13, outputs=13), ContextSize(256, 1, batch=37, outputs=1)
"""What crosses must be the same in both. The batches are primes, unlike a tensor's other axes."""


class Splits(NamedTuple):
    crossing: dict[int, Crossing]  # by the layer with which a later stage may begin
    why_whole: str = ""  # if there are no cuts


def find_splits(header: GgufHeader) -> Splits:
    """Return a model's cuts, which are the same on any device. Raises `ExecutorError`."""

    def find() -> Splits:
        try:
            return run_forked(partial(_find_splits, header), Splits)
        except JobFailed as error:
            return Splits({}, str(error))

    return run_once("cuts", Splits, find)


def find_graph_part(header: GgufHeader, layers: range, *, has_image_grids: bool) -> GraphPart:
    """Describe the stage of `layers`. Raises `ModelRefused` or `ModelError`."""
    num_layers = count_layers(header)
    embeddings = CrossingTensor("embeddings", header.tensors[EMBEDDING].shape[0])
    crossing = {0: (embeddings,), **find_splits(header).crossing, num_layers: ()}
    for cut in (layers.start, layers.stop):
        # With image grids, llama.cpp gets embeddings, and a second tensor may be that very input.
        if cut not in crossing or (has_image_grids and len(crossing[cut]) > 1):
            raise ModelRefused(f"the model cannot be split before layer {cut}")
    loop = read_layer_loop(header, num_layers)
    return GraphPart(layers, loop, crossing[layers.start], crossing[layers.stop])


def _find_splits(header: GgufHeader) -> Splits:
    if reason := NEVER_SPLIT.get(header.architecture):
        raise JobFailed(reason)
    # llama.cpp would put the inverse rotation beside any layer's weights, which may be absent.
    if header.metadata.array_length("prism.hadamard.inverse_weight_names"):
        raise JobFailed("its embeddings are stored with a Hadamard rotation")
    model = simulate(header)
    first, second = (_simulate_cuts(model, header, size) for size in _SIZES)
    cuts = {layer: crossing for layer, crossing in first.items() if crossing == second.get(layer)}
    if not cuts:
        raise JobFailed("its layers share weights, their KV cache or their choice of keys")
    # Plans count the widest row for all cuts, so leave out the few that are far wider.
    max_width = 2 * median(map(row_width, cuts.values()))
    return Splits({layer: cuts[layer] for layer in cuts if row_width(cuts[layer]) <= max_width})


def _simulate_cuts(model: LlamaModel, header: GgufHeader, size: ContextSize) -> dict[int, Crossing]:
    """Return the cuts in the graph of a full batch, as far as rows can carry what crosses."""
    loop = read_layer_loop(header, count_layers(header))
    graphs: list[GraphTensors] = []

    def read(graph: Graph) -> None:
        with suppress(ModelRefused):  # It has no lookup, which is reported below.
            graphs.append(GraphTensors(graph, partial(layer_at, loop)))

    with closing(LlamaContext(model, size, ContextOptions(), on_graph=read)):
        if not graphs:
            raise JobFailed("its input is more than a lookup of embeddings")
        tensors = graphs[-1]
        for leaf in tensors.weights_and_caches.tolist():
            is_weight = tensor_at(leaf).name.decode() in header.tensors
            if not is_weight and layer_at(loop, leaf) == NO_LAYER:
                raise JobFailed("it has a cache that belongs to no single layer")
        cuts = {}
        for layer in range(1, loop.num_layers):
            cut = tensors.dataflow.find_cut(layer)
            numbers = sorted(cut.crossing) if cut else []  # Rows are in the order of creation.
            widths = [_values_per_token(int(tensors.addresses[n]), size.batch) for n in numbers]
            if widths and all(widths):
                cuts[layer] = tuple(map(CrossingTensor, map(tensors.label, numbers), widths))
        return cuts


def _values_per_token(address: int, num_tokens: int) -> int:
    """Return a result's values for each token; 0 unless it is float32, one token after another."""
    tensor = tensor_at(address)
    if tensor.type != llama.GGML_TYPE_F32 or tensor.op == OP_NONE or tensor.view_src:
        return 0
    num_rows = next((size for size in reversed(tensor.ne) if size != 1), 1)
    # A lookup of n-grams has several rows for each token.
    has_ngrams = tensor.op == OP_GET_ROWS and num_rows % num_tokens == 0
    return math.prod(tensor.ne) // num_tokens if num_rows == num_tokens or has_ngrams else 0
