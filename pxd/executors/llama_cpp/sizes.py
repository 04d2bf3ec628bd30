"""Asks llama.cpp what a context takes, by simulating some."""

import re
from collections import Counter
from typing import NamedTuple

from pxd.executors.llama_cpp.context import (
    CELL_PADDING,
    ContextOptions,
    ContextSize,
    LlamaContext,
    NoContext,
)
from pxd.executors.llama_cpp.library import find_gpus, ggml, llama, viewed_tensors
from pxd.executors.llama_cpp.model import LlamaModel
from pxd.executors.model_files import refuse_kv_bits
from pxd.executors.protocol import ModelRefused
from pxd.wire import MAX_DRAFT_TOKENS

CPU_BATCH, GPU_BATCH, MIN_BATCH = 512, 2048, 32
"""The tokens of a call. llama.cpp's default is 512; experts on a GPU gain from more."""
_CACHE_TENSOR = re.compile(rb"(?:cache|dsv4)_\w+_l(\d+)")
_SEQUENCES = 2


class LayerSizes(NamedTuple):
    """The bytes that each layer keeps."""

    token: tuple[int, ...]  # for each position
    state: tuple[int, ...]  # for each sequence: recurrent state, or a window
    window_token: tuple[int, ...]  # for each position of a window


def measure_layers(model: LlamaModel, options: ContextOptions) -> LayerSizes:
    """`model` is simulated. Raises `ExecutorError` if it cannot generate with these options."""
    pointer = model.pointer
    if llama.llama_model_has_encoder(pointer) or llama.llama_model_is_diffusion(pointer):
        raise ModelRefused("pxd runs neither encoder-decoder models nor diffusion models")
    window_cells = pad_cells(model.window * _SEQUENCES + MIN_BATCH)
    cells = 4 * window_cells + 32_768  # so that compressed KV needs no padding
    small, large = (_cache_bytes(model, options, each) for each in (cells, 2 * cells))
    token, state, window_token = Counter[int](), Counter[int](), Counter[int]()
    for (layer, rows, size), (_, _, larger) in zip(small, large, strict=True):
        if larger > size:
            token[layer] += -((size - larger) // cells)
        elif model.window and rows == window_cells:
            window_token[layer] += size // rows
            state[layer] += size // rows * model.window
        else:
            state[layer] += size // _SEQUENCES
    layers = range(model.layers)
    return LayerSizes(*(tuple(each[n] for n in layers) for each in (token, state, window_token)))


def _cache_bytes(
    model: LlamaModel, options: ContextOptions, cells: int
) -> list[tuple[int, int, int]]:
    """The layer, the rows and the bytes of each tensor of a context's cache."""
    try:
        context = LlamaContext(model, ContextSize(cells, _SEQUENCES, 0, MIN_BATCH), options)
    except NoContext as error:
        if options.kv_bits == 8:
            raise refuse_kv_bits(str(error)) from error
        raise ModelRefused(f"llama.cpp cannot run it: {error}") from error
    if not context.memory:
        raise ModelRefused("it is not a text generation model")
    tensors = sorted(
        (int(name[1]), name[0], ggml.ggml_nrows(tensor), ggml.ggml_nbytes(tensor))
        for tensor in viewed_tensors(context.pointer)
        if (name := _CACHE_TENSOR.fullmatch(ggml.ggml_get_name(tensor)))
    )
    return [(layer, rows, size) for layer, _, rows, size in tensors]


def max_batch() -> int:
    return GPU_BATCH if find_gpus() else CPU_BATCH


def with_largest_batch(
    model: LlamaModel,
    options: ContextOptions,
    size: ContextSize,
    budget: int,
    spare: int = 0,
    min_batch: int = 0,
) -> ContextSize:
    """Give `size` the largest batch whose buffers fit into `budget` and `spare` bytes, or else the
    smallest. `model` is simulated."""
    # Logits are in the step's buffer, in llama.cpp's output, and in our copy of that.
    outputs = max(budget // (32 * model.vocab_size), MAX_DRAFT_TOKENS + 1)
    batch = max_batch()
    while True:
        size = size._replace(batch=batch, outputs=min(outputs, batch))
        is_smallest = batch // 2 < max(min_batch, MIN_BATCH)
        if is_smallest or LlamaContext(model, size, options).compute_bytes <= budget + spare:
            return size
        batch //= 2


def pad_cells(cells: int) -> int:
    return -(-cells // CELL_PADDING) * CELL_PADDING
