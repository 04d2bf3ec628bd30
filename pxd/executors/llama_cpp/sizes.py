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

CPU_BATCH, GPU_BATCH, MIN_BATCH = 512, 2048, 32
"""The tokens of a call. llama.cpp's default is 512; experts on a GPU gain from more."""
_CACHE_TENSOR = re.compile(rb"(?:cache|dsv4)_\w+_l(\d+)")


class LayerSizes(NamedTuple):
    """The bytes that each layer keeps."""

    token: tuple[int, ...]  # for each position
    state: tuple[int, ...]  # for each sequence: recurrent state, or a window
    window_token: tuple[int, ...]  # for each position of a window
    is_paged: bool  # whether a sequence's KV can be cut into blocks
    can_snapshot: bool  # whether llama.cpp can roll back recurrent state

    @property
    def planned_token(self) -> tuple[int, ...]:
        """What plans count for each position. Unless it is paged, a checkpoint has it, too."""
        return self.token if self.is_paged else tuple(2 * size for size in self.token)

    @property
    def planned_state(self) -> tuple[int, ...]:
        """What plans count for a request: its state, and one checkpoint of that."""
        return tuple(2 * size for size in self.state)

    @property
    def planned_overhead(self) -> tuple[int, ...]:
        """What a context of any length takes: padding, the spare sequence, and a step's windows."""
        return tuple(
            CELL_PADDING * token + state + (CPU_BATCH + CELL_PADDING) * window_token
            for token, state, window_token in zip(
                self.token, self.state, self.window_token, strict=True
            )
        )


def measure_layers(model: LlamaModel, options: ContextOptions) -> LayerSizes:
    """`model` is simulated. Raises `ExecutorError` if it cannot generate with these options."""
    pointer = model.pointer
    if llama.llama_model_has_encoder(pointer) or llama.llama_model_is_diffusion(pointer):
        raise ModelRefused("pxd runs neither encoder-decoder models nor diffusion models")
    window_cells = pad_cells(model.window + MIN_BATCH)
    cells = 4 * window_cells + 32_768  # so that compressed KV needs no padding
    context = _simulate_context(model, ContextSize(cells, 1, batch=MIN_BATCH), options)
    longer = _simulate_context(model, ContextSize(2 * cells, 1, batch=MIN_BATCH), options)
    small = _cache_tensors(context)
    large = _cache_tensors(longer)
    token, state, window_token = Counter[int](), Counter[int](), Counter[int]()
    for (layer, rows, size), (_, _, larger) in zip(small, large, strict=True):
        if larger > size:
            token[layer] += -((size - larger) // cells)
        elif model.window and rows == window_cells:
            window_token[layer] += size // rows
            state[layer] += size // rows * model.window
        else:
            state[layer] += size
    can_snapshot = False
    if model.is_recurrent:
        with_snapshot = ContextSize(CELL_PADDING, 1, snapshots=1)
        can_snapshot = _simulate_context(model, with_snapshot, options).size.snapshots > 0
    layers = range(model.layers)
    return LayerSizes(
        token=tuple(token[layer] for layer in layers),
        state=tuple(state[layer] for layer in layers),
        window_token=tuple(window_token[layer] for layer in layers),
        is_paged=context.paged_kv is not None,
        can_snapshot=can_snapshot,
    )


def context_bytes(model: LlamaModel, size: ContextSize, options: ContextOptions) -> int:
    """What a context takes for its cache and for the buffer of a step. `model` is simulated."""
    context = _simulate_context(model, size, options)
    return context.compute_bytes + context.cache_bytes


def _simulate_context(
    model: LlamaModel, size: ContextSize, options: ContextOptions
) -> LlamaContext:
    try:
        context = LlamaContext(model, size, options)
    except NoContext as error:
        if options.kv_bits == 8:
            raise refuse_kv_bits(str(error)) from error
        raise ModelRefused(f"llama.cpp cannot run it: {error}") from error
    if not context.memory:
        raise ModelRefused("it is not a text generation model")
    return context


def _cache_tensors(context: LlamaContext) -> list[tuple[int, int, int]]:
    """The layer, the rows and the bytes of each tensor of a context's cache."""
    tensors = sorted(
        (int(name[1]), name[0], ggml.ggml_nrows(tensor), ggml.ggml_nbytes(tensor))
        for tensor in viewed_tensors(context.pointer)
        if (name := _CACHE_TENSOR.fullmatch(ggml.ggml_get_name(tensor)))
    )
    return [(layer, rows, size) for layer, _, rows, size in tensors]


def max_batch() -> int:
    return GPU_BATCH if find_gpus() else CPU_BATCH


def pad_cells(cells: int) -> int:
    return -(-cells // CELL_PADDING) * CELL_PADDING
