"""Computes the attention of a batch over the blocks of the KV cache, and over windows.

The model sees the rows of a batch as one long sequence. Each attention layer first calls `update`,
which stores the new KV, and then `attend`, which lets each row attend only to its own request.
A layer takes one of three paths:

- Full attention reads the request's blocks. A slot is a token's index in the pool of blocks.
- A small sliding window reads a ring buffer in the request's state; see `windows.py`.
- Sparse attention sees only the positions that an indexer has chosen; see `sparse.py`.

Each row of the batch has consecutive tokens of one request: one for a decode, more for a prefill.
"""

from collections.abc import Iterator
from functools import cached_property, partial
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray

from pxd.backends.torch.attention import AttentionParams, TransformersCacheShim
from pxd.backends.torch.attention_kernels import attention, causal_attention
from pxd.backends.torch.batch_slots import BatchSlots, Slots, read_slots, to_device_index
from pxd.backends.torch.cache_ids import indexer_cache_id, window_cache_id
from pxd.backends.torch.kv_cache import TorchKVCache
from pxd.backends.torch.quantized_kv import pack, unpack
from pxd.backends.torch.recurrent import Mixer, RecurrentBatch
from pxd.backends.torch.sparse import Indexer
from pxd.backends.torch.split_attention import ReadKV, estimate_max_keys, split_attention
from pxd.backends.torch.tensors import as_bytes, upload
from pxd.backends.torch.windows import WindowBatch, WindowKV
from pxd.executors.protocol import DEFAULT_SCRATCH_BYTES
from pxd.models.vision import Vision
from pxd.worker.padding import split_by_length
from pxd.worker.runner import ForwardBatch, Indices

INDEXER_BYTES_PER_PAIR = 512
"""The scratch memory per pair of query and key, in an indexer with 64 heads."""
CPU_GROUP_KEYS = 512
GPU_GROUP_KEYS = 8192
"""The kernel calls of another group of decodes take about as long as attending to this many keys.
The figure for GPUs is an estimate."""


type _PartialOutput = tuple[torch.Tensor | slice, torch.Tensor]
"""Some of a batch's tokens, and their output ``(tokens, heads, head_dim)``."""


class _DecodeAttention:
    """Rows of one token that attend together: the batch's `tokens`, in ascending order."""

    def __init__(self, positions: torch.Tensor, tokens: Indices) -> None:
        self._tokens = to_device_index(tokens, positions.device)
        self._positions = positions[self._tokens, None]
        # By (seq_len, window), so that layers can share them.
        self._masks: dict[tuple[int, int | None], torch.Tensor | None] = {}

    def attend(
        self,
        queries: torch.Tensor,
        keys: torch.Tensor,
        values: torch.Tensor,
        params: AttentionParams,
    ) -> _PartialOutput:
        """Attend to keys and values ``(rows, kv_heads, seq_len, head_dim)``.

        `queries` ``(tokens, heads, head_dim)`` are those of the whole batch.
        """
        queries = queries[self._tokens]
        if params.softcap is not None or params.sinks is not None:
            output = attention(queries[:, :, None], keys, values, params, self._positions)
            return self._tokens, output[:, :, 0]
        mask_key = keys.shape[2], params.window
        if mask_key not in self._masks:
            self._masks[mask_key] = self._make_mask(*mask_key, queries.dtype)
        # The query heads of one KV head pose as a sequence, so that no key is copied for them.
        output = F.scaled_dot_product_attention(
            queries.view(len(queries), keys.shape[1], -1, queries.shape[2]),
            keys,
            values,
            self._masks[mask_key],
            scale=params.scale,
        )
        return self._tokens, output.flatten(1, 2)

    def _make_mask(
        self, seq_len: int, window: int | None, dtype: torch.dtype
    ) -> torch.Tensor | None:
        """Return the additive mask ``(rows, 1, 1, seq_len)``, or None if nothing is masked."""
        is_unpadded = len(self._positions) == 1  # A single row is itself the longest.
        if is_unpadded and (window is None or window >= seq_len):
            return None
        positions = torch.arange(seq_len, device=self._positions.device)
        masked = positions > self._positions
        if window is not None:
            masked |= positions <= self._positions - window
        mask = torch.zeros(masked.shape, dtype=dtype, device=masked.device)
        return mask.masked_fill_(masked, -torch.inf)[:, None, None]


class _DecodeGroup(NamedTuple):
    """Decodes that attend in one kernel call, padded to their longest sequence."""

    rows: Indices
    attention: _DecodeAttention
    slots: Slots


class PagedAttention(TransformersCacheShim):
    """The `AttentionBackend` of one batch. It takes at most about `scratch_bytes`.

    Decodes, the rows of one token, attend in groups of similar lengths, padded to the longest
    sequence. Other rows attend one by one, and to a long context in pieces.

    The constructor uploads all of the batch's arrays in one copy. That includes `body` (the inputs)
    and `logits_indices`, which only the runner reads.
    """

    def __init__(
        self,
        kv_cache: TorchKVCache,
        batch: ForwardBatch,
        scratch_bytes: int = DEFAULT_SCRATCH_BYTES,
        vision: Vision | None = None,
    ) -> None:
        self.kv_cache = kv_cache
        self.batch = batch
        self._vision = vision
        # For each token, how many later tokens of its image it sees; None if all are causal.
        self._lookahead = None
        if batch.images is not None and batch.images.attention_ends is not None:
            self._lookahead = batch.images.attention_ends - batch.positions
        self._scratch_bytes = scratch_bytes
        query_lens = np.diff(batch.query_start_loc)
        seq_lens = batch.seq_lens
        # Passed from `update` to `attend`, which the model calls one after the other.
        self._window_kv: WindowKV | None = None
        self._prefill_rows = np.flatnonzero(query_lens > 1).tolist()
        self._decode_rows = np.flatnonzero(query_lens == 1)
        # By the max keys of a group, so that layers with the same limit share them.
        self._decode_groups_by_limit: dict[int, list[_DecodeGroup]] = {}
        arrays: list[NDArray[Any]] = [as_bytes(batch.body), batch.logits_indices, batch.positions]
        arrays += [batch.slot_mapping, batch.block_tables, seq_lens]
        (
            self.body,
            self.logits_indices,
            self.positions,
            self._slot_mapping,
            device_block_tables,
            device_seq_lens,
        ) = upload(arrays, kv_cache.device)
        self._slots = BatchSlots(batch, device_block_tables, device_seq_lens, kv_cache.device)

    def _add_image_lookahead(self, tokens: slice, params: AttentionParams) -> AttentionParams:
        """Return `params` for one row's `tokens`, with bidirectional attention in its images."""
        if self._lookahead is None or self._vision is None:
            return params
        lookahead = self._lookahead[tokens]
        if not (lookahead.any() and self._vision.is_bidirectional(sliding=bool(params.window))):
            return params
        return params._replace(lookahead=upload([lookahead], self.kv_cache.device)[0])

    def _get_token_slice(self, row: int) -> slice:
        """Return the indices of a row's tokens in the batch."""
        return slice(*self.batch.query_start_loc[row : row + 2].tolist())

    def update(
        self, keys: torch.Tensor, values: torch.Tensor, layer: int, *_args: Any, **_kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Write keys and values ``(1, kv_heads, tokens, head_dim)``, in the cache's dtype, to their
        slots or windows. Returns them unchanged."""
        if self._has_ring_buffer(layer):
            self._window_kv = None  # Free the previous layer's first.
            self._window_kv = self._windows.append(layer, keys, values)
            return keys, values
        for pool, new in ((self.kv_cache.keys, keys), (self.kv_cache.values, values)):
            rows = new[0].transpose(0, 1)
            if self.kv_cache.is_quantized:
                rows = pack(rows)
            pool[layer].index_copy_(0, self._slot_mapping, rows)
        return keys, values

    def attend(self, layer: int, queries: torch.Tensor, params: AttentionParams) -> torch.Tensor:
        """Attend with queries ``(1, heads, tokens, head_dim)``. Returns ``(tokens, heads,
        head_dim)`` of their dtype."""
        if params.topk_indices is not None:
            return self._attend_sparsely(layer, queries, params, params.topk_indices)
        queries = queries[0].transpose(0, 1)
        attend = self._attend_to_windows if self._has_ring_buffer(layer) else self._attend_to_blocks
        parts = list(attend(layer, queries, params))
        _, first_output = parts[0]
        if len(parts) == 1:
            return first_output
        joined = queries.new_empty(*queries.shape[:2], first_output.shape[-1])
        for tokens, output in parts:
            joined[tokens] = output
        return joined

    def _attend_to_blocks(
        self, layer: int, queries: torch.Tensor, params: AttentionParams
    ) -> Iterator[_PartialOutput]:
        """Attend with the decodes in groups, then with prefills and very long rows one by one."""
        separate_rows = [*self._prefill_rows]
        # The max keys of a group, padding included. In a decode, each key meets one query.
        key_limit = estimate_max_keys(
            self._scratch_bytes, queries[:1], self._count_kv_elements(layer), params
        )
        if key_limit not in self._decode_groups_by_limit:
            self._decode_groups_by_limit[key_limit] = self._group_decodes(key_limit)
        for group in self._decode_groups_by_limit[key_limit]:
            # A row that exceeds the limit is always alone in its group.
            if self.batch.seq_lens[group.rows[0]] > key_limit:
                separate_rows.append(int(group.rows[0]))
            else:
                yield group.attention.attend(
                    queries, *self._gather_kv(layer, group.slots, params), params
                )
        for row in separate_rows:
            tokens = self._get_token_slice(row)
            row_params = self._add_image_lookahead(tokens, params)
            yield tokens, self._attend_single_row(layer, queries[tokens], row, row_params)

    def _group_decodes(self, max_keys: int) -> list[_DecodeGroup]:
        """Divide the decodes into groups of similar lengths, with at most `max_keys` or one row."""
        if not len(self._decode_rows):
            return []
        seq_lens = self.batch.seq_lens
        ordered = self._decode_rows[np.argsort(-seq_lens[self._decode_rows], kind="stable")]
        group_cost = CPU_GROUP_KEYS if self.kv_cache.device.type == "cpu" else GPU_GROUP_KEYS
        groups = []
        for part in split_by_length(seq_lens[ordered].tolist(), group_cost):
            remaining = ordered[part]
            while len(remaining):
                padded_len = int(seq_lens[remaining[0]])
                num_rows = max(1, max_keys // padded_len)
                rows = np.sort(remaining[:num_rows])
                remaining = remaining[num_rows:]
                decodes = _DecodeAttention(self.positions, self.batch.query_start_loc[rows])
                groups.append(_DecodeGroup(rows, decodes, self._slots.compute_slots(rows)))
        return groups

    def _attend_single_row(
        self, layer: int, queries: torch.Tensor, row: int, params: AttentionParams
    ) -> torch.Tensor:
        """Attend with a row's `queries` ``(n, heads, head_dim)``; returns their shape and dtype."""
        slots = self._slots.get_row_slots(row)

        def read_kv(start: int, end: int) -> tuple[torch.Tensor, torch.Tensor]:
            if isinstance(slots, slice):
                return self._gather_kv(layer, slice(slots.start + start, slots.start + end), params)
            return self._gather_kv(layer, slots[:, start:end], params)

        seq_len = int(self.batch.seq_lens[row])
        return self._attend_to_context(
            queries, read_kv, seq_len, self._count_kv_elements(layer), params
        )

    def _attend_to_context(
        self,
        queries: torch.Tensor,
        read_kv: ReadKV,
        seq_len: int,
        kv_sizes: tuple[int, int],
        params: AttentionParams,
    ) -> torch.Tensor:
        """Attend with `queries` ``(n, heads, head_dim)``, which are at the last n of `seq_len`
        positions, to keys and values of `kv_sizes` elements. Returns their shape and dtype."""
        key_limit = estimate_max_keys(self._scratch_bytes, queries, kv_sizes, params)
        head_queries = queries.transpose(0, 1)[None]
        first_position = seq_len - len(queries)
        # The causal kernel needs neither mask nor scores, so it is exempt from the limit. It only
        # fits a row that begins its sequence.
        uses_causal_kernel = first_position == 0 and params.can_use_causal_kernel(seq_len)
        if seq_len > key_limit and not uses_causal_kernel:
            output = split_attention(head_queries, read_kv, params, first_position, key_limit)
        elif first_position > 0:
            positions = torch.arange(first_position, seq_len, device=head_queries.device)
            output = attention(head_queries, *read_kv(0, seq_len), params, positions[None])
        else:
            output = causal_attention(head_queries, *read_kv(0, seq_len), params)
        return output[0].transpose(0, 1)

    def _count_kv_elements(self, layer: int) -> tuple[int, int]:
        """Count the elements of a token's keys and of its values, including any unpacked copy."""
        keys = self.kv_cache.keys[layer]
        values = self.kv_cache.values[layer]
        # Each packed element holds `itemsize` 8-bit integers, and unpacks to as many floats.
        factor = 1 + keys.itemsize if self.kv_cache.is_quantized else 1
        return factor * keys.shape[1:].numel(), factor * values.shape[1:].numel()

    def _attend_to_windows(
        self, layer: int, queries: torch.Tensor, params: AttentionParams
    ) -> Iterator[_PartialOutput]:
        """Attend to the sliding windows that `update` has just advanced: decodes, then the rest."""
        window_kv = self._window_kv
        if window_kv is None or window_kv.layer != layer:
            raise ValueError(f"a later layer attends to the window of layer {layer}")
        key_dim = window_kv.key_dim
        if window_kv.decodes is not None:
            kv = params.expand_kv(
                window_kv.decodes[..., :key_dim], window_kv.decodes[..., key_dim:]
            )
            # A ring holds just the window, and the order of its positions does not matter.
            yield self._window_decodes.attend(queries, *kv, params._replace(window=None))
        prefill_rows = self._windows.prefill_rows.items()
        for (first_token, row), row_kv in zip(prefill_rows, window_kv.prefills, strict=True):
            tokens = slice(first_token, first_token + row.num_tokens)
            _, kv_heads, num_keys, key_and_value_dim = row_kv.shape
            kv_sizes = kv_heads * key_dim, kv_heads * (key_and_value_dim - key_dim)
            read_kv = partial(_read_window, row_kv, key_dim, params)
            row_params = self._add_image_lookahead(tokens, params)
            yield (
                tokens,
                self._attend_to_context(queries[tokens], read_kv, num_keys, kv_sizes, row_params),
            )

    def _has_ring_buffer(self, layer: int) -> bool:
        """Whether a layer keeps its KV in the request's state instead of in blocks."""
        return window_cache_id(layer) in self.kv_cache.state_layout

    @cached_property
    def _windows(self) -> WindowBatch:
        return WindowBatch(self.batch.rows, self.kv_cache.states, self.kv_cache.state_layout)

    @cached_property
    def _window_decodes(self) -> _DecodeAttention:
        return _DecodeAttention(self.positions, np.array([*self._windows.decode_rows]))

    def run_mixer(self, layer: int, mixer: Mixer, hidden: torch.Tensor) -> torch.Tensor:
        """See `AttentionBackend.run_mixer` for shapes and dtypes."""
        return self._recurrent.run_mixer(layer, mixer, hidden)

    @cached_property
    def _recurrent(self) -> RecurrentBatch:
        return RecurrentBatch(self.batch.rows, self.kv_cache.states)

    @cached_property
    def _indexer_chunks(self) -> list[tuple[slice, torch.Tensor]]:
        """The batch's tokens in chunks that an indexer can process within the scratch memory.

        Each chunk comes with the slots of its sequence, up to the chunk's last token.
        """
        chunks = []
        for index, row in enumerate(self.batch.rows):
            tokens = self._get_token_slice(index)
            slots = self._slots.get_row_slots(index)
            if isinstance(slots, slice):
                slots = torch.arange(slots.start, slots.stop, device=self.kv_cache.device)[None]
            max_tokens = max(
                1, self._scratch_bytes // INDEXER_BYTES_PER_PAIR // (row.position + row.num_tokens)
            )
            for start in range(tokens.start, tokens.stop, max_tokens):
                end = min(start + max_tokens, tokens.stop)
                seq_len = row.position + end - tokens.start
                chunks.append((slice(start, end), slots[0, :seq_len]))
        return chunks

    def run_indexer(self, layer: int, indexer: Indexer, _num_tokens: int) -> torch.Tensor:
        """See `AttentionBackend.run_indexer` for shapes and dtypes."""
        cached = self.kv_cache.keys[indexer_cache_id(layer)]

        def store(tokens: slice, slots: torch.Tensor, keys: torch.Tensor) -> torch.Tensor:
            cached.index_copy_(0, self._slot_mapping[tokens], keys.transpose(0, 1))
            return cached.index_select(0, slots).transpose(0, 1)

        parts = [
            indexer(tokens, len(slots), partial(store, tokens, slots))
            for tokens, slots in self._indexer_chunks
        ]
        return torch.cat(parts, dim=1)

    def _attend_sparsely(
        self, layer: int, queries: torch.Tensor, params: AttentionParams, topk_indices: torch.Tensor
    ) -> torch.Tensor:
        """Like `attend`, a row at a time. A decode reads and expands only the chosen KV."""
        parts = []
        for index, row in enumerate(self.batch.rows):
            tokens = self._get_token_slice(index)
            slots = self._slots.get_row_slots(index)
            row_queries = queries[:, :, tokens]
            if row.num_tokens > 1:
                sparse = params._replace(topk_indices=topk_indices[:, tokens])
                parts.append(
                    self._attend_single_row(layer, row_queries[0].transpose(0, 1), index, sparse)
                )
                continue
            # A sequence shorter than k has chosen all its positions; drop the padding after them.
            picked = topk_indices[:, tokens.start, : row.position + 1].long()
            picked_slots = picked + slots.start if isinstance(slots, slice) else slots[0, picked]
            dense = params._replace(topk_indices=None)
            kv = self._gather_kv(layer, picked_slots, params)
            output = attention(row_queries, *kv, dense, self.positions[None, tokens])
            parts.append(output[0, :, 0][None])
        return torch.cat(parts)

    def _gather_kv(
        self, layer: int, slots: Slots, params: AttentionParams
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the keys and values of sequences, each ``(rows, kv_heads, seq_len, head_dim)``."""
        kv = (read_slots(pool[layer], slots) for pool in (self.kv_cache.keys, self.kv_cache.values))
        if self.kv_cache.is_quantized:
            return params.expand_kv(*map(unpack, kv))
        return params.expand_kv(*kv)


def _read_window(
    kv: torch.Tensor, key_dim: int, params: AttentionParams, start: int, end: int
) -> tuple[torch.Tensor, torch.Tensor]:
    """A `ReadKV` for keys and values that lie side by side in ``(1, kv_heads, m, dims)``."""
    return params.expand_kv(kv[:, :, start:end, :key_dim], kv[:, :, start:end, key_dim:])
