"""Measures the memory that a model's contexts take, by having llama.cpp simulate them.

A *cell* holds the KV of one token. To learn what each layer costs, two contexts are simulated, one
with twice the cells of the other. A cache tensor that grows is KV, paid per token. One that does
not is *state*, paid per request: a sliding window, or recurrent state. A *checkpoint* is a copy of
that state, from which a cached prefix resumes.

`planning/capacity.py` reserves a whole state for each snapshot. That is too much for a llama.cpp
that keeps no snapshots of Qwen's recurrent state, such as 1.1 (ggml-org/llama.cpp#31669). With such
a release, measure a snapshot here, check `tensor_names.py`, saved states and parking, and try
without `batches_move_states` and `needs_snapshots`.
"""

from collections import Counter
from typing import NamedTuple

from pxd.backends.llama_cpp.context import (
    ContextCreationFailed,
    ContextOptions,
    ContextSize,
    LlamaContext,
)
from pxd.backends.llama_cpp.graph import Graph, OnGraph
from pxd.backends.llama_cpp.library import find_gpus, ggml, llama
from pxd.backends.llama_cpp.memory import can_remove_last_positions
from pxd.backends.llama_cpp.model import LlamaModel
from pxd.backends.llama_cpp.stage_header import count_layers
from pxd.backends.llama_cpp.tensor_names import is_cache_name, layer_at
from pxd.executors.protocol import ModelRefused
from pxd.models.formats.gguf import GgufHeader
from pxd.models.gguf.layer_loop import LayerLoop, read_layer_loop
from pxd.planning.cost.llama_cpp_cache import CELL_PADDING, CPU_BATCH, LayerSizes
from pxd.planning.layout import FULL_BATCH
from pxd.units import cdiv
from pxd.worker.loading.model_files import kv_bits_error

MIN_BATCH = 32
MAX_ROUNDING_ERROR = 4
"""In bytes per token. llama.cpp reports the sizes of its buffers to 0.01 MiB."""


class _CacheTensor(NamedTuple):
    layer: int
    name: bytes
    num_rows: int
    nbytes: int


def measure_layers(
    model: LlamaModel, header: GgufHeader, options: ContextOptions, layers: range | None = None
) -> LayerSizes:
    """Measure the caches of `layers` in `header`, whose simulation `model` is, by comparing
    contexts of two lengths.

    Raises:
        ExecutorError: The model cannot generate with these options.
    """
    pointer = model.pointer
    if llama.llama_model_has_encoder(pointer) or llama.llama_model_is_diffusion(pointer):
        raise ModelRefused("pxd runs neither encoder-decoder models nor diffusion models")
    num_layers = count_layers(header)
    if model.layers < num_layers:
        raise ModelRefused(f"llama.cpp finds {model.layers} layers in it, not {num_layers}")
    loop = read_layer_loop(header, num_layers)
    window_cells = pad_cells(model.window + MIN_BATCH)
    # Much longer than the window, so that a window's tensors are the same in both contexts.
    cells = 4 * window_cells + 32_768  # so that compressed KV needs no padding
    context, small = _list_cache_tensors(model, cells, options, loop)
    longer, large = _list_cache_tensors(model, 2 * cells, options, loop)
    kv_bytes_per_token = Counter[int]()
    state_bytes = Counter[int]()
    window_bytes_per_token = Counter[int]()
    for tensor, doubled in zip(small, large, strict=True):
        if doubled.nbytes > tensor.nbytes:
            kv_bytes_per_token[tensor.layer] += cdiv(doubled.nbytes - tensor.nbytes, cells)
        elif model.window and tensor.num_rows == window_cells:
            row_bytes = tensor.nbytes // tensor.num_rows
            window_bytes_per_token[tensor.layer] += row_bytes
            state_bytes[tensor.layer] += row_bytes * model.window
        else:
            state_bytes[tensor.layer] += tensor.nbytes
    allocated_per_token = (longer.cache_bytes - context.cache_bytes) / cells
    unused_per_token = allocated_per_token - kv_bytes_per_token.total()
    if unused_per_token > MAX_ROUNDING_ERROR:
        kv_bytes_per_token += _assign_unused_bytes(unused_per_token, small)
    is_paged = context.paged_kv is not None
    can_snapshot = False
    if model.is_recurrent and (is_paged or can_remove_last_positions(context.memory)):
        # Ask for one snapshot. llama.cpp grants none if the architecture cannot roll back.
        with_snapshot = ContextSize(CELL_PADDING, 1, snapshots=1)
        can_snapshot = _simulate_context(model, with_snapshot, options).size.snapshots > 0
    layers = layers or range(num_layers)
    if state_bytes and not any(state_bytes[layer] for layer in layers):
        state_bytes[layers.start] = 1  # Its state is only the positions in absent windows.
    return LayerSizes(
        kv_bytes_per_token=tuple(kv_bytes_per_token[layer] for layer in layers),
        state_bytes=tuple(state_bytes[layer] for layer in layers),
        window_bytes_per_token=tuple(window_bytes_per_token[layer] for layer in layers),
        is_paged=is_paged,
        can_snapshot=can_snapshot,
    )


def _assign_unused_bytes(bytes_per_token: float, tensors: list[_CacheTensor]) -> Counter[int]:
    """Divide cache bytes that no graph reads among the layers that have the most cache tensors.

    An indexer, as in MiniMax M3, needs only keys. llama.cpp still allocates and saves values.
    """
    num_tensors = Counter(tensor.layer for tensor in tensors)
    layers = [layer for layer, count in num_tensors.items() if count == max(num_tensors.values())]
    return Counter({layer: round(bytes_per_token / len(layers)) for layer in layers})


def simulate_context_bytes(model: LlamaModel, size: ContextSize, options: ContextOptions) -> int:
    """Return the bytes of a context's cache and compute buffer. `model` is simulated."""
    context = _simulate_context(model, size, options)
    return context.compute_bytes + context.cache_bytes


def _simulate_context(
    model: LlamaModel, size: ContextSize, options: ContextOptions, on_graph: OnGraph | None = None
) -> LlamaContext:
    try:
        return LlamaContext(model, size, options, on_graph)
    except ContextCreationFailed as error:
        if options.kv_bits == 8:
            raise kv_bits_error(str(error)) from error
        raise ModelRefused(f"llama.cpp cannot run it: {error}") from error


def _list_cache_tensors(
    model: LlamaModel, cells: int, options: ContextOptions, loop: LayerLoop
) -> tuple[LlamaContext, list[_CacheTensor]]:
    """Simulate a context. Return it and the tensors of its cache, ordered by layer and name."""
    graphs: list[Graph] = []
    size = ContextSize(cells, 1, batch=MIN_BATCH)
    context = _simulate_context(model, size, options, graphs.append)
    if not context.memory or not graphs:  # The hook sees only graphs with logits.
        raise ModelRefused("it is not a text generation model")
    return context, sorted(
        _CacheTensor(layer_at(loop, leaf), name, ggml.ggml_nrows(leaf), ggml.ggml_nbytes(leaf))
        for leaf in graphs[-1].leaves().tolist()
        if is_cache_name(name := ggml.ggml_get_name(leaf))
    )


def max_batch() -> int:
    """Return the most tokens that one call of llama.cpp should take on this device."""
    return FULL_BATCH if find_gpus() else CPU_BATCH


def pad_cells(cells: int) -> int:
    return cdiv(cells, CELL_PADDING) * CELL_PADDING
