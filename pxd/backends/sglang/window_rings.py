"""Keeps the KV of sliding-window layers in one ring buffer per request, for Gemma 4.

Five of Gemma 4's six layers see only the last 1,024 positions. If they kept KV for every token, as
gpt-oss's do on SGLang, the 31B would take 0.9 MB a token instead of 0.08.

SGLang has a second pool for such layers, and a table that maps each token's slot in the main pool
to its slot in the second. pxd divides the second pool into rings. Position p of a request lies at
index `p % window` of its ring, and the table is rewritten for every pass. To the rest of pxd, a
request's rings are state of a fixed size, like that of recurrent layers.

A decoded token overwrites the position that has just left its window. But the tokens of a prompt
would overwrite positions that the earliest of them still attend to. So in such a pass, each layer
stores its KV only after it has attended. That needs SGLang's Triton backend, which takes the new
tokens' KV from its arguments instead of the pool.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from pxd.backends.sglang.passes import SglangPass
from pxd.backends.torch.attention import AttentionParams
from pxd.backends.torch.attention_kernels import attention
from pxd.worker.batch_images import BatchImages


class _ImageRun(NamedTuple):
    """A sequence of a pass in which the tokens of images also attend to later ones."""

    tokens: slice  # its new tokens, in the pass
    ring_slots: Tensor  # of the earlier positions in its window, oldest first
    queries: Tensor  # the indices of those that look ahead, among its new tokens
    lookahead: Tensor  # how many later positions each of these sees


class WindowRings:
    """The rings in SGLang's `SWAKVPool` on one GPU. Ring 0 is for padding, as state slot 0 is."""

    def __init__(self, sglang_runner: Any, window: int) -> None:
        self._window = window
        self._pool = sglang_runner.token_to_kv_pool
        self._request_table: Tensor = sglang_runner.req_to_token_pool.req_to_token
        layers = sglang_runner.model.model.layers
        # SGLang's attention modules with a window, by their number in the second pool.
        self._attentions = {
            index: layers[layer].self_attn.attn
            for layer, (index, has_window) in self._pool.layers_mapping.items()
            if has_window
        }

    def get_states(self) -> list[Tensor]:
        """Return each layer's keys and values as a view ``(1, rings, window, heads, head_dim)``."""
        pool = self._pool.swa_kv_pool
        num_rings = pool.size // self._window
        return [
            buffer[: num_rings * self._window].unflatten(0, (1, num_rings, self._window))
            for buffer in (*pool.k_buffer, *pool.v_buffer)
        ]

    @contextmanager
    def use_for_pass(
        self, model_pass: SglangPass, batch: Any, rings: Tensor, images: BatchImages | None
    ) -> Iterator[None]:
        """Within the context, SGLang's forward pass on its `batch` reads and writes the rings.

        `rings` is int64 ``(seqs,)``: the state slot of each sequence.
        """
        # The positions that the pass finds in the rings. A decoded token is stored before it
        # attends, so it is one of them.
        ends = batch.seq_lens if model_pass.is_decode else batch.extend_prefix_lens
        offsets = torch.arange(-self._window, 0, device=ends.device)
        positions = (ends[:, None] + offsets).clamp(min=0)
        main_slots = self._request_table[batch.req_pool_indices[:, None], positions]
        ring_slots = self._get_ring_slots(rings[:, None], positions)
        # Sequences with a common prefix share main slots. Either one's ring then has their KV.
        self._pool.full_to_swa_index_mapping[main_slots] = ring_slots
        if model_pass.is_decode:
            yield
            return

        # Of each sequence's new tokens, only the last window is stored.
        seq_indices = np.repeat(np.arange(len(model_pass.seq_lens)), model_pass.query_lens)
        is_kept = model_pass.positions >= model_pass.seq_lens[seq_indices] - self._window
        kept, kept_seqs = torch.from_numpy(
            np.stack([np.flatnonzero(is_kept), seq_indices[is_kept]])
        ).to(ends.device)
        targets = self._get_ring_slots(rings[kept_seqs], batch.positions[kept])
        image_runs = [*self._find_image_runs(model_pass, images, ring_slots)]
        with ExitStack() as hooks:
            for index, module in self._attentions.items():
                finish = partial(self._finish_layer, index, image_runs, kept, targets)
                hooks.enter_context(module.register_forward_pre_hook(_skip_store, with_kwargs=True))
                hooks.enter_context(module.register_forward_hook(finish))
            yield

    def _get_ring_slots(self, rings: Tensor, positions: Tensor) -> Tensor:
        return rings * self._window + positions % self._window

    def _find_image_runs(
        self, model_pass: SglangPass, images: BatchImages | None, ring_slots: Tensor
    ) -> Iterator[_ImageRun]:
        """`ring_slots` is ``(seqs, window)``, for the positions before each sequence's tokens."""
        if images is None or images.attention_ends is None:
            return
        lookahead = images.attention_ends[model_pass.token_indices] - model_pass.positions
        ends = model_pass.query_lens.cumsum()
        for seq, (start, end) in enumerate(zip(ends - model_pass.query_lens, ends, strict=True)):
            queries = np.flatnonzero(lookahead[start:end])
            if len(queries):
                num_earlier = min(model_pass.positions[start], self._window)
                arrays = torch.from_numpy(np.stack([queries, lookahead[start + queries]]))
                earlier_slots = ring_slots[seq, self._window - num_earlier :]
                yield _ImageRun(slice(start, end), earlier_slots, *arrays.to(ring_slots.device))

    def _finish_layer(
        self,
        index: int,
        image_runs: Sequence[_ImageRun],
        kept: Tensor,
        targets: Tensor,
        module: Any,
        inputs: tuple[Tensor, ...],
        output: Tensor,
    ) -> None:
        """After a layer has attended, correct its output for images, and store its new KV.

        SGLang's attention is causal. So PyTorch's computes it again for the tokens of images, which
        see their whole image.
        """
        pool = self._pool.swa_kv_pool
        queries, keys, values, output = (
            tensor.view(len(tensor), -1, module.head_dim) for tensor in (*inputs[:3], output)
        )
        for run in image_runs:
            seen_keys = torch.cat([pool.k_buffer[index][run.ring_slots], keys[run.tokens]])
            seen_values = torch.cat([pool.v_buffer[index][run.ring_slots], values[run.tokens]])
            attended = attention(
                queries[run.tokens][run.queries].transpose(0, 1)[None],
                seen_keys.transpose(0, 1)[None],
                seen_values.transpose(0, 1)[None],
                AttentionParams(module.scaling, self._window, lookahead=run.lookahead),
                positions=len(run.ring_slots) + run.queries[None],
            )
            output[run.tokens][run.queries] = attended[0].transpose(0, 1)
        pool.set_kv_buffer(None, targets, keys[kept], values[kept], layer_id_override=index)


def _skip_store(_module: Any, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    return args, kwargs | {"save_kv_cache": False}
