"""Chooses the attention kernel of each layer on a GPU, by a trial against plain attention."""

from functools import cache, partial
from typing import NamedTuple

import numpy as np
import torch

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.fast_paths import record_fast_path, try_fast_path
from pxd.executors.protocol import DEFAULT_SCRATCH
from pxd.executors.runner import ForwardBatch
from pxd.executors.torch.attention import AttentionParams, UncachedAttention, attention
from pxd.executors.torch.gpu.attention import (
    AttentionKernel,
    EfficientAttention,
    FlashAttention,
    LayerKernel,
    attend_in_pieces,
)
from pxd.executors.torch.gpu.compare import check_close, random_floats
from pxd.executors.torch.gpu.segments import plan_segments
from pxd.executors.torch.stage import TorchStage
from pxd.executors.torch.tensors import upload
from pxd.wire import Row


class _Heads(NamedTuple):
    """What a layer's kernel gets."""

    heads: int
    kv_heads: int
    key_dim: int
    value_dim: int
    dtype: torch.dtype


class _Recorder(UncachedAttention):
    def __init__(self) -> None:
        super().__init__()
        self.heads: dict[int, _Heads] = {}

    def attend(self, layer: int, queries: torch.Tensor, params: AttentionParams) -> torch.Tensor:
        keys, values = params.expanded(*self._kv[layer])
        dims = keys.shape[3], values.shape[3]
        self.heads[layer] = _Heads(queries.shape[1], keys.shape[1], *dims, queries.dtype)
        return super().attend(layer, queries, params)


def choose_attention_kernels(stage: TorchStage) -> dict[int, LayerKernel]:
    """The kernel of each layer that can have one. The others compute plain attention."""
    # cuDNN's attention, which PyTorch prefers on an H100, makes a plan for every new length.
    torch.backends.cuda.enable_cudnn_sdp(False)
    recorder, positions = _Recorder(), torch.arange(12, device=stage.device)
    shape = len(positions), stage.input_width
    inputs = positions if stage.first else torch.ones(shape, device=stage.device)
    stage.forward(inputs, positions, recorder, positions)

    @cache
    def choose(heads: _Heads) -> AttentionKernel | None:
        for kernel in (FlashAttention(), EfficientAttention()):
            if kernel.takes(heads.dtype, heads.key_dim, heads.value_dim):
                name = f"{kernel.name} for heads of {heads.key_dim}"
                if try_fast_path(name, partial(_compare, kernel, heads, stage.device)):
                    return kernel
        return None

    chosen = {}
    for layer, heads in recorder.heads.items():
        params = recorder.params[layer]
        if params.softcap is not None or params.chosen is not None:
            what = "sparse" if params.softcap is None else "soft-capped"
            record_fast_path("flash attention", f"PyTorch has no kernel for {what} attention")
        elif kernel := choose(heads):
            chosen[layer] = LayerKernel(kernel, params.window, reads_pool=params.expand is None)
    return chosen


def _compare(kernel: AttentionKernel, heads: _Heads, device: torch.device) -> None:
    """Try a prompt's chunk, a decode, and decodes whose blocks are out of order."""
    slots, seq_len, count = 3 * BLOCK_TOKENS, 2 * BLOCK_TOKENS + 9, 5
    queries, sinks = (
        random_floats(count, heads.heads, heads.key_dim),
        4 + random_floats(heads.heads),
    )
    keys = random_floats(slots, heads.kv_heads, heads.key_dim)
    values = random_floats(slots + 1, heads.kv_heads, heads.value_dim)[1:]
    sent = [part.to(device, heads.dtype) for part in (queries, keys, values, sinks)]

    def expected(tokens: slice, own: torch.Tensor, window: int | None) -> torch.Tensor:
        q, k, v = (one.transpose(0, 1)[None] for one in (queries[tokens], keys[own], values[own]))
        positions = torch.arange(len(own))[None, -len(queries[tokens]) :]
        params = AttentionParams(0.1, window, sinks=sent[3].cpu())
        return attention(q, k, v, params, positions)[0].transpose(0, 1)

    def read(begin: int, end: int) -> tuple[torch.Tensor, torch.Tensor]:
        return sent[1][begin:end].transpose(0, 1)[None], sent[2][begin:end].transpose(0, 1)[None]

    for tokens, window in ((slice(count), None), (slice(count), 3), (slice(1), None)):
        params = AttentionParams(0.1, window, sinks=sent[3])
        found = attend_in_pieces(kernel, sent[0][tokens], read, seq_len, params, 100)
        check_close(found, expected(tokens, torch.arange(seq_len), window))
    tables = [[2, 0, 1], [1]]
    batch = ForwardBatch.build([Row(0, seq_len - 1, 1, 0), Row(1, 6, 1, 0)], tables)
    [segments] = plan_segments(batch, np.arange(2), None, DEFAULT_SCRATCH)
    segments.attach(upload(segments.arrays, device))
    for row, found in enumerate(segments.attend(kernel, sent[0], sent[1], sent[2], params)):
        own = torch.arange(slots).view(-1, BLOCK_TOKENS)[tables[row]].flatten()
        check_close(found, expected(slice(row, row + 1), own[: batch.seq_lens[row]], None)[0])
