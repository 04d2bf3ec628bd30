"""Computes the attention of a batch over the blocks of the KV cache."""

from functools import cached_property, partial
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch
import torch.nn.functional as F

from pxd.engine.blocks import BLOCK_TOKENS, blocks_for
from pxd.executors.runner import ForwardBatch, Indices
from pxd.executors.torch.attention import AttentionParams, TransformersCacheShim, attention, causal
from pxd.executors.torch.kv_cache import TorchKVCache
from pxd.executors.torch.recurrent import Mixer, RecurrentBatch
from pxd.executors.torch.sparse import Indexer, extra_key

MAX_INDEX_PAIRS = 1 << 21
"""Of tokens and positions in one call of an indexer: the scores of 64 heads then take 0.5 GiB."""

Slots: TypeAlias = torch.Tensor | slice
"""The slots of whole sequences: int64 ``(rows, max_seq_len)``, or a slice for one whose blocks are
consecutive."""


class _Prefill(NamedTuple):
    """A row of several tokens."""

    tokens: slice  # in the batch
    has_prefix: bool
    slots: Slots


class PagedAttention(TransformersCacheShim):
    """The `AttentionBackend` of one batch.

    Decodes, the rows of one token, attend together, padded to the longest sequence. Other rows
    attend one by one.
    """

    def __init__(self, kv_cache: TorchKVCache, batch: ForwardBatch) -> None:
        self.kv_cache, self.batch, device = kv_cache, batch, kv_cache.device
        starts, tables, seq_lens = batch.query_start_loc, batch.block_tables, batch.seq_lens
        query_lens = np.diff(starts)
        self.max_query_len, self.max_seq_len = int(query_lens.max()), int(seq_lens.max())
        self.positions = torch.from_numpy(batch.positions).to(device)
        self._slot_mapping = torch.from_numpy(batch.slot_mapping).to(device)
        self._prefills = [
            _Prefill(
                slice(int(starts[index]), int(starts[index + 1])),
                row.position > 0,
                self._slots(tables[index : index + 1], seq_lens[index : index + 1]),
            )
            for index, row in enumerate(batch.rows)
            if row.count > 1
        ]
        decodes = np.flatnonzero(query_lens == 1)
        self._num_decodes = len(decodes)
        self._decode_tokens = torch.from_numpy(starts[decodes]).to(device)
        self._decode_positions = torch.from_numpy(seq_lens[decodes] - 1).to(device)[:, None]
        self._masks: dict[int | None, torch.Tensor | None] = {}
        if self._num_decodes:
            self._decode_slots = self._slots(tables[decodes], seq_lens[decodes])

    def _slots(self, block_tables: Indices, seq_lens: Indices) -> Slots:
        """Padding repeats a row's first slot: an unwritten slot could hold anything, even NaN."""
        max_seq_len, device = int(seq_lens.max()), self.kv_cache.device
        used = block_tables[:, : blocks_for(max_seq_len)]
        if len(seq_lens) == 1 and (np.diff(used[0]) == 1).all():
            first = int(used[0, 0]) * BLOCK_TOKENS
            return slice(first, first + max_seq_len)
        blocks = torch.from_numpy(used).to(device)
        positions = torch.arange(max_seq_len, device=device)
        slots = blocks[:, positions // BLOCK_TOKENS] * BLOCK_TOKENS + positions % BLOCK_TOKENS
        if len(seq_lens) == 1:
            return slots
        ends = torch.as_tensor(seq_lens, device=device)[:, None]
        return torch.where(positions < ends, slots, slots[:, :1])

    def update(
        self, keys: torch.Tensor, values: torch.Tensor, layer: int, *_args: Any, **_kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Write keys and values ``(1, kv_heads, tokens, head_dim)``, in the cache's dtype, to their
        slots. Returns them unchanged."""
        self.kv_cache.keys[layer].index_copy_(0, self._slot_mapping, keys[0].transpose(0, 1))
        self.kv_cache.values[layer].index_copy_(0, self._slot_mapping, values[0].transpose(0, 1))
        return keys, values

    def attend(self, layer: int, queries: torch.Tensor, params: AttentionParams) -> torch.Tensor:
        """Attend with queries ``(1, heads, tokens, head_dim)``. Returns ``(tokens, heads,
        head_dim)`` of their dtype."""
        if params.chosen is not None:
            return self._attend_sparsely(layer, queries, params, params.chosen)
        queries = queries[0].transpose(0, 1)
        parts: list[tuple[torch.Tensor | slice, torch.Tensor]] = []
        if self._num_decodes:
            own = queries[self._decode_tokens] if self._prefills else queries
            kv = self._gather(layer, self._decode_slots, params)
            parts.append((self._decode_tokens, self._decode(own, *kv, params)))
        for prefill in self._prefills:
            own = queries[prefill.tokens].transpose(0, 1)[None]
            kv = self._gather(layer, prefill.slots, params)
            if prefill.has_prefix:
                output = attention(own, *kv, params, self.positions[None, prefill.tokens])
            else:
                output = causal(own, *kv, params)
            parts.append((prefill.tokens, output[0].transpose(0, 1)))
        if len(parts) == 1:
            return parts[0][1]
        joined = queries.new_empty(*queries.shape[:2], parts[0][1].shape[-1])
        for tokens, output in parts:
            joined[tokens] = output
        return joined

    def mix(self, layer: int, mixer: Mixer, *inputs: torch.Tensor) -> torch.Tensor:
        """See `AttentionBackend.mix` for shapes and dtypes."""
        return self._recurrent.mix(layer, mixer, *inputs)

    @cached_property
    def _recurrent(self) -> RecurrentBatch:
        return RecurrentBatch(self.batch.rows, self.kv_cache.states)

    @cached_property
    def _rows(self) -> list[tuple[slice, Slots]]:
        """Each row's tokens in the batch, and the slots of its sequence."""
        starts, tables = self.batch.query_start_loc.tolist(), self.batch.block_tables
        return [
            (slice(*starts[n : n + 2]), self._slots(tables[[n]], self.batch.seq_lens[[n]]))
            for n in range(len(tables))
        ]

    def sequences(self, _hidden: torch.Tensor) -> list[tuple[slice, torch.Tensor]]:
        """See `AttentionBackend.sequences` for shapes and dtypes."""
        return self._sequences

    @cached_property
    def _sequences(self) -> list[tuple[slice, torch.Tensor]]:
        runs = []
        for row, (tokens, slots) in zip(self.batch.rows, self._rows, strict=True):
            if isinstance(slots, slice):
                slots = torch.arange(slots.start, slots.stop, device=self.kv_cache.device)[None]
            size = max(1, MAX_INDEX_PAIRS // (row.position + row.count))
            for begin in range(tokens.start, tokens.stop, size):
                end = min(begin + size, tokens.stop)
                runs.append((slice(begin, end), slots[0, : row.position + end - tokens.start]))
        return runs

    def pool(self, key: int, _values: torch.Tensor) -> torch.Tensor:
        """See `AttentionBackend.pool` for shapes and dtypes."""
        return self.kv_cache.keys[key]

    def index(self, layer: int, indexer: Indexer, _count: int) -> torch.Tensor:
        """See `AttentionBackend.index` for shapes and dtypes."""
        cached = self.kv_cache.keys[extra_key(layer)]

        def store(tokens: slice, slots: torch.Tensor, keys: torch.Tensor) -> torch.Tensor:
            cached.index_copy_(0, self._slot_mapping[tokens], keys.transpose(0, 1))
            return cached.index_select(0, slots).transpose(0, 1)

        parts = [
            indexer(tokens, len(slots), partial(store, tokens, slots))
            for tokens, slots in self._sequences
        ]
        # Only a short sequence has fewer, and all of its positions are chosen: so is position 0.
        width = max(part.shape[2] for part in parts)
        return torch.cat([F.pad(part, (0, width - part.shape[2])) for part in parts], dim=1)

    def _attend_sparsely(
        self, layer: int, queries: torch.Tensor, params: AttentionParams, chosen: torch.Tensor
    ) -> torch.Tensor:
        """Like `attend`, a row at a time. A decode reads and expands only the chosen KV."""
        parts = []
        for row, (tokens, slots) in zip(self.batch.rows, self._rows, strict=True):
            own, some = params._replace(chosen=chosen[:, tokens]), slots
            if row.count == 1:
                picked = chosen[:, tokens.start, : row.position + 1].long()
                own = params._replace(chosen=None)
                some = picked + slots.start if isinstance(slots, slice) else slots[0, picked]
            kv = self._gather(layer, some, params)
            parts.append(attention(queries[:, :, tokens], *kv, own, self.positions[None, tokens]))
        return torch.cat(parts, dim=2)[0].transpose(0, 1)

    def _decode(
        self,
        queries: torch.Tensor,
        keys: torch.Tensor,
        values: torch.Tensor,
        params: AttentionParams,
    ) -> torch.Tensor:
        """Attend with one query for each row, ``(rows, heads, head_dim)``."""
        if params.softcap is not None or params.sinks is not None:
            output = attention(queries[:, :, None], keys, values, params, self._decode_positions)
            return output[:, :, 0]
        if params.window not in self._masks:
            self._masks[params.window] = self._mask(keys.shape[2], params.window, queries.dtype)
        # The query heads of one KV head pose as a sequence, so that no key is copied for them.
        output = F.scaled_dot_product_attention(
            queries.view(len(queries), keys.shape[1], -1, queries.shape[2]),
            keys,
            values,
            self._masks[params.window],
            scale=params.scale,
        )
        return output.flatten(1, 2)

    def _mask(self, seq_len: int, window: int | None, dtype: torch.dtype) -> torch.Tensor | None:
        """The additive mask of decodes, ``(rows, 1, 1, seq_len)``, if they need one."""
        if self._num_decodes == 1 and (window is None or window >= seq_len):
            return None
        positions = torch.arange(seq_len, device=self.kv_cache.device)
        masked = positions > self._decode_positions
        if window is not None:
            masked |= positions <= self._decode_positions - window
        mask = torch.zeros(masked.shape, dtype=dtype, device=masked.device)
        return mask.masked_fill_(masked, -torch.inf)[:, None, None]

    def _gather(
        self, layer: int, slots: Slots, params: AttentionParams
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """The keys and values of sequences, each ``(rows, kv_heads, seq_len, head_dim)``."""
        keys, values = self.kv_cache.keys[layer], self.kv_cache.values[layer]
        return params.expanded(_select(keys, slots), _select(values, slots))


def _select(cached: torch.Tensor, slots: Slots) -> torch.Tensor:
    if isinstance(slots, slice):
        return cached[slots].transpose(0, 1)[None]
    selected = cached.index_select(0, slots.flatten())
    return selected.view(*slots.shape, *cached.shape[1:]).transpose(1, 2)
