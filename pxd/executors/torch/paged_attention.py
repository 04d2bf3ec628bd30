"""Computes the attention of a batch over the blocks of the KV cache, and over windows.

The model sees the rows of a batch as one long sequence. Each attention layer first calls `update`,
which stores the new KV, and then `attend`, which lets each row attend only to its own request.
A layer takes one of three paths:

- Full attention reads the request's blocks. A slot is a token's index in the pool of blocks.
- A small sliding window reads a ring buffer in the request's state; see `windows.py`.
- Sparse attention sees only the positions that an indexer has chosen; see `sparse.py`.

A *row* is a run of consecutive tokens of one request; its *sequence* is all of that request's
tokens up to the row's end. A *decode* is a row of one token, and a *prefill* a longer one.
*Scratch* is the temporary memory that attention may take.
"""

from collections.abc import Iterator
from functools import cached_property, partial
from typing import Any, TypeAlias

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray

from pxd.executors.protocol import DEFAULT_SCRATCH_BYTES
from pxd.executors.runner import ForwardBatch, Indices
from pxd.executors.torch.attention import AttentionParams, TransformersCacheShim, attention, causal
from pxd.executors.torch.kv_cache import TorchKVCache
from pxd.executors.torch.quantized_kv import pack, unpack
from pxd.executors.torch.recurrent import Mixer, RecurrentBatch
from pxd.executors.torch.sparse import Indexer, extra_key
from pxd.executors.torch.split_attention import ReadKV, max_keys, split_attention
from pxd.executors.torch.tensors import as_bytes, upload
from pxd.executors.torch.windows import WindowBatch, window_key
from pxd.models.vision import Vision
from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for

INDEX_BYTES = 512
"""The scratch memory per pair of query and key, in an indexer with 64 heads."""

Slots: TypeAlias = torch.Tensor | slice
"""The slots of whole sequences: int64 ``(rows, max_seq_len)``, or a slice for one whose blocks are
consecutive."""

_PartialOutput: TypeAlias = tuple[torch.Tensor | slice, torch.Tensor]
"""Some of a batch's tokens, and their output ``(tokens, heads, head_dim)``."""


def _index(numbers: Indices, device: torch.device) -> torch.Tensor | slice:
    """Turn ascending numbers into an index: if possible a slice, which needs no upload."""
    if numbers[-1] - numbers[0] == len(numbers) - 1:
        return slice(int(numbers[0]), int(numbers[-1]) + 1)
    return upload([numbers], device)[0]


class _Decodes:
    """Rows of one token that attend together: the batch's `tokens`, in ascending order."""

    def __init__(self, positions: torch.Tensor, tokens: Indices) -> None:
        self._tokens = _index(tokens, positions.device)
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
            self._masks[mask_key] = self._mask(*mask_key, queries.dtype)
        # The query heads of one KV head pose as a sequence, so that no key is copied for them.
        output = F.scaled_dot_product_attention(
            queries.view(len(queries), keys.shape[1], -1, queries.shape[2]),
            keys,
            values,
            self._masks[mask_key],
            scale=params.scale,
        )
        return self._tokens, output.flatten(1, 2)

    def _mask(self, seq_len: int, window: int | None, dtype: torch.dtype) -> torch.Tensor | None:
        """Return the additive mask ``(rows, 1, 1, seq_len)``, or None if nothing is masked."""
        if len(self._positions) == 1 and (window is None or window >= seq_len):
            return None
        positions = torch.arange(seq_len, device=self._positions.device)
        masked = positions > self._positions
        if window is not None:
            masked |= positions <= self._positions - window
        mask = torch.zeros(masked.shape, dtype=dtype, device=masked.device)
        return mask.masked_fill_(masked, -torch.inf)[:, None, None]


class PagedAttention(TransformersCacheShim):
    """The `AttentionBackend` of one batch. It takes at most about `scratch_bytes`.

    Decodes, the rows of one token, attend together as far as that allows, padded to the longest
    sequence. Other rows attend one by one, and to a long context in pieces.

    It brings all that a pass needs to the device at once, also the batch's `body` and
    `logits_indices`.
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
        self._ahead = None
        if batch.images is not None and batch.images.attention_ends is not None:
            self._ahead = batch.images.attention_ends - batch.positions
        self._scratch_bytes = scratch_bytes
        query_lens = np.diff(batch.query_start_loc)
        seq_lens = batch.seq_lens
        self._key_dim = 0  # The key head_dim of the window that was updated last.
        self._prefill_rows = np.flatnonzero(query_lens > 1).tolist()
        self._decode_rows = np.flatnonzero(query_lens == 1)
        # The results of `_decode_groups` and `_slots_of`, which all layers share.
        self._groups: dict[int, list[tuple[Indices, _Decodes, Slots]]] = {}
        self._row_slots: dict[int, Slots] = {}
        arrays: list[NDArray[Any]] = [as_bytes(batch.body), batch.logits_indices, batch.positions]
        arrays += [batch.slot_mapping, batch.block_tables, seq_lens]
        (
            self.body,
            self.logits_indices,
            self.positions,
            self._slot_mapping,
            self._block_tables,
            self._seq_lens,
        ) = upload(arrays, kv_cache.device)

    def _params_of(self, tokens: slice, params: AttentionParams) -> AttentionParams:
        """Return `params` for one row's `tokens`, with bidirectional attention in its images."""
        if self._ahead is None or self._vision is None:
            return params
        ahead = self._ahead[tokens]
        if not (ahead.any() and self._vision.is_bidirectional(sliding=bool(params.window))):
            return params
        return params._replace(ahead=upload([ahead], self.kv_cache.device)[0])

    def _tokens_of(self, row: int) -> slice:
        """Return the indices of a row's tokens in the batch."""
        return slice(*self.batch.query_start_loc[row : row + 2].tolist())

    def _slots_of(self, row: int) -> Slots:
        if row not in self._row_slots:
            self._row_slots[row] = self._slots(np.array([row]))
        return self._row_slots[row]

    def _as_slice(self, row: int) -> slice | None:
        """Return the slots of a row's sequence, if its blocks are consecutive."""
        seq_len = int(self.batch.seq_lens[row])
        used = self.batch.block_tables[row, : blocks_for(seq_len)]
        first = int(used[0]) * BLOCK_TOKENS
        return slice(first, first + seq_len) if (np.diff(used) == 1).all() else None

    def _slots(self, rows: Indices) -> Slots:
        """Return the slots of the rows' sequences, padded to the longest.

        Padding repeats a row's first slot, because an unwritten slot could hold NaN.
        """
        if len(rows) == 1 and (consecutive := self._as_slice(rows[0])):
            return consecutive
        device = self.kv_cache.device
        positions = torch.arange(int(self.batch.seq_lens[rows].max()), device=device)
        index = _index(rows, device)
        blocks = self._block_tables[index]
        # Look up each position's block, and add its offset within that block.
        slots = blocks[:, positions // BLOCK_TOKENS] * BLOCK_TOKENS + positions % BLOCK_TOKENS
        if len(rows) == 1:
            return slots
        return torch.where(positions < self._seq_lens[index, None], slots, slots[:, :1])

    def update(
        self, keys: torch.Tensor, values: torch.Tensor, layer: int, *_args: Any, **_kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Write keys and values ``(1, kv_heads, tokens, head_dim)``, in the cache's dtype, to their
        slots or windows. Returns them unchanged."""
        if self.is_window(layer):
            self._windows.update(layer, torch.cat([keys, values], dim=-1)[0].transpose(0, 1))
            self._key_dim = keys.shape[3]
            return keys, values
        for pool, new in ((self.kv_cache.keys, keys), (self.kv_cache.values, values)):
            rows = new[0].transpose(0, 1)
            if self.kv_cache.quantized:
                rows = pack(rows)
            pool[layer].index_copy_(0, self._slot_mapping, rows)
        return keys, values

    def attend(self, layer: int, queries: torch.Tensor, params: AttentionParams) -> torch.Tensor:
        """Attend with queries ``(1, heads, tokens, head_dim)``. Returns ``(tokens, heads,
        head_dim)`` of their dtype."""
        if params.chosen is not None:
            return self._attend_sparsely(layer, queries, params, params.chosen)
        queries = queries[0].transpose(0, 1)
        attend = self._attend_to_windows if self.is_window(layer) else self._attend_to_blocks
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
        key_limit = max_keys(self._scratch_bytes, queries[:1], self._kv_elements(layer), params)
        for rows, decodes, slots in self._decode_groups(key_limit):
            # A row that exceeds the limit is always alone in its group.
            if self.batch.seq_lens[rows[0]] > key_limit:
                separate_rows.append(int(rows[0]))
            else:
                yield decodes.attend(queries, *self._gather(layer, slots, params), params)
        for row in separate_rows:
            tokens = self._tokens_of(row)
            yield (
                tokens,
                self._attend_alone(layer, queries[tokens], row, self._params_of(tokens, params)),
            )

    def _decode_groups(self, limit: int) -> list[tuple[Indices, _Decodes, Slots]]:
        """Divide the decodes by length into groups of one row, or of at most `limit` slots.

        Returns for each group its row indices, its `_Decodes`, and the slots of its sequences.
        """
        if limit not in self._groups:
            batch = self.batch
            groups = self._groups.setdefault(limit, [])
            rest = self._decode_rows[np.argsort(-batch.seq_lens[self._decode_rows], kind="stable")]
            while len(rest):
                size = max(1, limit // int(batch.seq_lens[rest[0]]))
                rows = np.sort(rest[:size])
                rest = rest[size:]
                decodes = _Decodes(self.positions, batch.query_start_loc[rows])
                groups.append((rows, decodes, self._slots(rows)))
        return self._groups[limit]

    def _attend_alone(
        self, layer: int, queries: torch.Tensor, row: int, params: AttentionParams
    ) -> torch.Tensor:
        """Attend with a row's `queries` ``(n, heads, head_dim)``; returns their shape and dtype."""
        slots = self._slots_of(row)

        def read(begin: int, end: int) -> tuple[torch.Tensor, torch.Tensor]:
            if isinstance(slots, slice):
                return self._gather(layer, slice(slots.start + begin, slots.start + end), params)
            return self._gather(layer, slots[:, begin:end], params)

        seq_len = int(self.batch.seq_lens[row])
        return self._prefill(queries, read, seq_len, self._kv_elements(layer), params)

    def _prefill(
        self,
        queries: torch.Tensor,
        read: ReadKV,
        seq_len: int,
        sizes: tuple[int, int],
        params: AttentionParams,
    ) -> torch.Tensor:
        """Attend with `queries` ``(n, heads, head_dim)``, which are at the last n of `seq_len`
        positions, to keys and values of `sizes` elements. Returns their shape and dtype."""
        key_limit = max_keys(self._scratch_bytes, queries, sizes, params)
        head_queries = queries.transpose(0, 1)[None]
        first_position = seq_len - len(queries)
        # The causal kernel needs neither mask nor scores, so it is exempt from the limit. It only
        # fits a row that begins its sequence.
        if seq_len > key_limit and (first_position > 0 or not params.is_causal(seq_len)):
            output = split_attention(head_queries, read, params, first_position, key_limit)
        elif first_position > 0:
            positions = torch.arange(first_position, seq_len, device=head_queries.device)
            output = attention(head_queries, *read(0, seq_len), params, positions[None])
        else:
            output = causal(head_queries, *read(0, seq_len), params)
        return output[0].transpose(0, 1)

    def _kv_elements(self, layer: int) -> tuple[int, int]:
        """Count the elements of a token's keys and of its values, including any unpacked copy."""
        keys = self.kv_cache.keys[layer]
        values = self.kv_cache.values[layer]
        # Each packed element holds `itemsize` 8-bit integers, and unpacks to as many floats.
        factor = 1 + keys.itemsize if self.kv_cache.quantized else 1
        return factor * keys.shape[1:].numel(), factor * values.shape[1:].numel()

    def _attend_to_windows(
        self, layer: int, queries: torch.Tensor, params: AttentionParams
    ) -> Iterator[_PartialOutput]:
        """Attend to the sliding windows that `update` has just advanced: decodes, then the rest."""
        windows = self._windows
        key_dim = self._key_dim
        if layer != windows.layer:
            raise ValueError(f"a later layer attends to the window of layer {layer}")
        # A ring holds just the window, and the order of its positions does not matter.
        unwindowed = params._replace(window=None)
        if windows.decodes:
            kv = params.expanded(windows.decode_kv[..., :key_dim], windows.decode_kv[..., key_dim:])
            yield self._window_decodes.attend(queries, *kv, unwindowed)
        for (first_token, row), row_kv in zip(
            windows.others.items(), windows.other_kv, strict=True
        ):
            tokens = slice(first_token, first_token + row.count)
            _, kv_heads, num_keys, key_and_value_dim = row_kv.shape
            sizes = kv_heads * key_dim, kv_heads * (key_and_value_dim - key_dim)
            read = partial(_read_window, row_kv, key_dim, params)
            row_params = self._params_of(tokens, params)
            yield tokens, self._prefill(queries[tokens], read, num_keys, sizes, row_params)

    def is_window(self, layer: int) -> bool:
        """Whether a layer keeps its KV in the request's state instead of in blocks."""
        return window_key(layer) in self.kv_cache.state_layout

    @cached_property
    def _windows(self) -> WindowBatch:
        return WindowBatch(self.batch.rows, self.kv_cache.states, self.kv_cache.state_layout)

    @cached_property
    def _window_decodes(self) -> _Decodes:
        return _Decodes(self.positions, np.array([*self._windows.decodes]))

    def mix(self, layer: int, mixer: Mixer, hidden: torch.Tensor) -> torch.Tensor:
        """See `AttentionBackend.mix` for shapes and dtypes."""
        return self._recurrent.mix(layer, mixer, hidden)

    @cached_property
    def _recurrent(self) -> RecurrentBatch:
        return RecurrentBatch(self.batch.rows, self.kv_cache.states)

    @cached_property
    def _indexer_runs(self) -> list[tuple[slice, torch.Tensor]]:
        """The batch's tokens in runs that an indexer can process within the scratch memory.

        Each run comes with the slots of its sequence, up to the run's last token.
        """
        runs = []
        for index, row in enumerate(self.batch.rows):
            tokens = self._tokens_of(index)
            slots = self._slots_of(index)
            if isinstance(slots, slice):
                slots = torch.arange(slots.start, slots.stop, device=self.kv_cache.device)[None]
            max_tokens = max(1, self._scratch_bytes // INDEX_BYTES // (row.position + row.count))
            for begin in range(tokens.start, tokens.stop, max_tokens):
                end = min(begin + max_tokens, tokens.stop)
                runs.append((slice(begin, end), slots[0, : row.position + end - tokens.start]))
        return runs

    def index(self, layer: int, indexer: Indexer, _count: int) -> torch.Tensor:
        """See `AttentionBackend.index` for shapes and dtypes."""
        cached = self.kv_cache.keys[extra_key(layer)]

        def store(tokens: slice, slots: torch.Tensor, keys: torch.Tensor) -> torch.Tensor:
            cached.index_copy_(0, self._slot_mapping[tokens], keys.transpose(0, 1))
            return cached.index_select(0, slots).transpose(0, 1)

        parts = [
            indexer(tokens, len(slots), partial(store, tokens, slots))
            for tokens, slots in self._indexer_runs
        ]
        # Padding with position 0 is safe: a part is narrower only if it chose all its positions.
        width = max(part.shape[2] for part in parts)
        return torch.cat([F.pad(part, (0, width - part.shape[2])) for part in parts], dim=1)

    def _attend_sparsely(
        self, layer: int, queries: torch.Tensor, params: AttentionParams, chosen: torch.Tensor
    ) -> torch.Tensor:
        """Like `attend`, a row at a time. A decode reads and expands only the chosen KV."""
        parts = []
        for index, row in enumerate(self.batch.rows):
            tokens = self._tokens_of(index)
            slots = self._slots_of(index)
            row_queries = queries[:, :, tokens]
            if row.count > 1:
                sparse = params._replace(chosen=chosen[:, tokens])
                parts.append(
                    self._attend_alone(layer, row_queries[0].transpose(0, 1), index, sparse)
                )
                continue
            # A sequence shorter than k has chosen all its positions; drop the padding after them.
            picked = chosen[:, tokens.start, : row.position + 1].long()
            picked_slots = picked + slots.start if isinstance(slots, slice) else slots[0, picked]
            dense = params._replace(chosen=None)
            kv = self._gather(layer, picked_slots, params)
            output = attention(row_queries, *kv, dense, self.positions[None, tokens])
            parts.append(output[0, :, 0][None])
        return torch.cat(parts)

    def _gather(
        self, layer: int, slots: Slots, params: AttentionParams
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the keys and values of sequences, each ``(rows, kv_heads, seq_len, head_dim)``."""
        kv = (_select(pool[layer], slots) for pool in (self.kv_cache.keys, self.kv_cache.values))
        if self.kv_cache.quantized:
            return params.expanded(*map(unpack, kv))
        return params.expanded(*kv)


def _read_window(
    kv: torch.Tensor, key_dim: int, params: AttentionParams, begin: int, end: int
) -> tuple[torch.Tensor, torch.Tensor]:
    """A `ReadKV` for keys and values that lie side by side in ``(1, kv_heads, m, dims)``."""
    return params.expanded(kv[:, :, begin:end, :key_dim], kv[:, :, begin:end, key_dim:])


def _select(cached: torch.Tensor, slots: Slots) -> torch.Tensor:
    """Read `slots` from a layer's pool, as ``(rows, kv_heads, seq_len, head_dim)``."""
    if isinstance(slots, slice):
        return cached[slots].transpose(0, 1)[None]
    selected = cached.index_select(0, slots.flatten())
    return selected.view(*slots.shape, *cached.shape[1:]).transpose(1, 2)
