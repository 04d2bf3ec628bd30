"""What a backend implements: a `ModelRunner` that runs a `ForwardBatch`, and its `KVCache`.

`pxd.worker.engine.Engine` calls both, from one thread, and has checked every step before.

Terms:
- A stage is a range of a model's layers, and a step is one batch that passes through all stages.
- The head is the pipeline's scheduler. It is unrelated to `lm_head`, and to the MTP (multi-token
  prediction) head, a layer that makes draft tokens.
- A block holds the KV of `BLOCK_TOKENS` positions.
- State is what recurrent or sliding-window layers keep per request. A checkpoint is a copy of it
  for the prefix cache, and a snapshot is a copy for rolling back draft tokens.

A backend chooses how its cache changes size:
- In place (MLX, PyTorch): it sets `CacheSpec.sizes`, and implements `KVCache.resize`.
  Requests go on. Before the cache shrinks, the head has it `move` the blocks beyond the new size.
- By a rebuild (llama.cpp): it sets `CacheSpec.built` and `RunnerConfig.rebuild_cache`.
  The cache's requests and prefixes are lost, but the weights stay loaded.
- Not at all (SGLang): it sets none of these. The cache never grows, and the stage is reloaded to
  shrink it.

Data leaves and enters a cache through three pairs of methods:
- `read`, `write`: the KV of full blocks, for offloading to disk. `write` lengthens a request.
- `read_state`, `write_state`: a request's state as bytes, which the engine keeps as a checkpoint.
- `snapshot`, `restore`: a request's state in the backend's own form, for draft tokens.

`tests/backends/contract/` runs the same tests on several backends. Resizing and state are tested
in `tests/worker/kv_cache/`.
"""

import math
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple, Protocol

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from pxd.cluster.cache import Cache
from pxd.executors.protocol import CacheTarget
from pxd.models.image_inputs import ImageInputs
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.scheduler.capabilities import Capabilities
from pxd.wire import Buffer, DType, Row, Step, Tensor
from pxd.worker.batch_images import BatchImages, ImageEmbeddings
from pxd.worker.sampling.array_ops import Array, ArrayOps
from pxd.worker.sampling.candidates import Candidates

Indices = NDArray[np.int64]

_NO_INPUTS = Tensor("i32", (0,))

CHECKPOINT_TAG_BYTES = 16
"""What each block of a checkpoint holds beside state; see `kv_cache/state_checkpoints.py`."""


@dataclass(kw_only=True)
class ForwardBatch:
    """The rows of a step as flat int64 arrays, with their tokens one after the other.

    A row is a run of consecutive tokens of one request, which may have several rows. Where the
    `KVCache` has no block tables, `block_tables` has no columns and `slot_mapping` is empty.
    """

    rows: tuple[Row, ...]
    inputs: Tensor
    """Describes `body`: int32 token ids ``(tokens,)``, or hidden states ``(tokens, hidden)``. They
    are still as on the wire, so that quantized ones are decoded on the device."""
    body: Buffer
    positions: Indices  # (tokens,): each token's position in its sequence
    row_indices: Indices  # (tokens,): each token's row
    query_start_loc: Indices  # (rows + 1,): each row's first token, and the number of tokens
    seq_lens: Indices  # (rows,): the length of each sequence at the end of the row
    tables: Sequence[Sequence[int]]  # each row's blocks; they may grow until the batch runs
    logits_indices: Indices  # (samples,): the tokens whose logits are sampled, ascending
    pooled: Collection[int]  # requests for which the last stage returns `ForwardOutput.normed`
    images: BatchImages | None = None
    for_mtp: bool = False  # `RunnerConfig.mtp_head` is to see its rows
    pass_starts: Collection[int] = ()  # see `pxd.wire.Step`
    find_undecided: Callable[[Candidates, int], Sequence[int]] | None = None
    """If set, the logits are only sampled, so the runner may return `DeviceLogits`. Given the
    candidates from some sample on, this says for which of them it must keep all logits."""
    meanwhile: Callable[[], None] | None = None
    """A runner that waits for its device may call this once before, with all its work queued."""

    @classmethod
    def build(
        cls,
        rows: Sequence[Row],
        block_tables: Sequence[Sequence[int]],
        inputs: Tensor = _NO_INPUTS,
        body: Buffer = b"",
        pooled: Collection[int] = (),
        images: BatchImages | None = None,
        *,
        for_mtp: bool = False,
    ) -> "ForwardBatch":
        """Lay out at least one row. `block_tables` has the table of each row's request."""
        # For the few tokens of a decode, lists are several times faster than array operations.
        positions: list[int] = []
        row_indices: list[int] = []
        logits_indices: list[int] = []
        query_start_loc = [0]
        for index, row in enumerate(rows):
            positions += range(row.position, row.position + row.num_tokens)
            row_indices += [index] * row.num_tokens
            logits_indices += range(len(positions) - row.num_samples, len(positions))
            query_start_loc.append(len(positions))
        return cls(
            rows=tuple(rows),
            inputs=inputs,
            body=body,
            positions=np.array(positions, np.int64),
            row_indices=np.array(row_indices, np.int64),
            query_start_loc=np.array(query_start_loc, np.int64),
            seq_lens=np.array([row.position + row.num_tokens for row in rows], np.int64),
            tables=block_tables,
            logits_indices=np.array(logits_indices, np.int64),
            pooled=pooled,
            images=images,
            for_mtp=for_mtp,
        )

    @cached_property
    def block_tables(self) -> Indices:
        """``(rows, max blocks)``, padded with zeros. It is made only for backends that read it."""
        padded = np.zeros((len(self.rows), max(map(len, self.tables))), np.int64)
        for index, table in enumerate(self.tables):
            padded[index, : len(table)] = table
        return padded

    @cached_property
    def slot_mapping(self) -> Indices:
        """Where each token's KV goes, as block * BLOCK_TOKENS + offset, ``(tokens,)``."""
        if not self.block_tables.size:
            return np.empty(0, np.int64)
        indices, offsets = np.divmod(self.positions, BLOCK_TOKENS)
        return np.asarray(self.block_tables[self.row_indices, indices] * BLOCK_TOKENS + offsets)


@dataclass(frozen=True)
class ForwardOutput:
    """The result of a forward pass."""

    values: Array
    """Float hidden states ``(tokens, hidden)``. From the last stage, float logits ``(samples,
    vocab)`` in the order of `logits_indices`, or `DeviceLogits`; unused if there are none. The
    runner may reuse their memory in its next pass."""
    normed: Mapping[int, NDArray[np.float32]] = field(default_factory=dict)
    """By row of a `pooled` request, the input of `lm_head`, ``(row's tokens, hidden)``. If a runner
    leaves it out, the request fails."""
    mtp_hidden: Array | None = None
    """If the batch is `for_mtp`, the MTP head's float input, ``(tokens, hidden)``."""


class CacheSpec(NamedTuple):
    """The capacity and features of a `KVCache`."""

    capabilities: Capabilities
    """The capabilities that depend on the cache; `Engine.load` adds the others. `max_requests`
    counts the states for which memory is set aside, outside the blocks."""
    state_bytes: int = 0
    """The max size of one request's state. If not 0, the cache is a `StatefulKVCache`."""
    block_bytes: int = 0
    """The size of one block of a checkpoint; see `CacheSizes`."""
    sizes: CacheSizes | None = None
    """How the cache divides a budget; None if it cannot be resized in place."""
    built: Cache = Cache()
    """What the cache has got of its budget. Only set if changing its size needs
    `RunnerConfig.rebuild_cache`."""

    @property
    def num_blocks(self) -> int:
        return self.capabilities.kv_tokens // BLOCK_TOKENS

    @property
    def checkpoint_blocks(self) -> int:
        """How many blocks a checkpoint fills, with the state and up to a block of KV."""
        nbytes = self.state_bytes + self.block_bytes
        return math.ceil(nbytes / (self.block_bytes - CHECKPOINT_TAG_BYTES))

    def resized(self, num_blocks: int, max_requests: int) -> "CacheSpec":
        capabilities = replace(
            self.capabilities, kv_tokens=num_blocks * BLOCK_TOKENS, max_requests=max_requests
        )
        return self._replace(capabilities=capabilities)


class BlockFormat(NamedTuple):
    """One block of KV as bytes, for offloading."""

    nbytes: int
    layout: str  # everything that the meaning of the bytes depends on


class CannotOffload(Exception):
    """The blocks of a `KVCache` cannot be read as bytes; the message says why."""


class KVCache(Protocol):
    """Stores a stage's KV in the blocks that the head's `KVCacheManager` allocates.

    Before a step's forward pass, the engine calls `free` and `move` if needed, then `check` and
    `open`. After it, it calls `commit` for each row. Backends with a pool of blocks extend
    `PagedKVCache`.
    """

    @property
    def spec(self) -> CacheSpec: ...

    def check(self, step: Step, seq_lens: Mapping[int, int]) -> None:
        """Check that the step's prefix hits are present, and that it fits. Changes nothing.

        `seq_lens` has the length of every open request after the step. Raises `StepRejected`.
        """

    def open(self, step: Step) -> None:
        """Open the step's new requests with their cached prefixes, and assign its new blocks."""

    def move(self, moves: Mapping[int, int]) -> None:
        """Renumber blocks {source: target}, all at once. The targets lose their old content."""

    def block_table(self, request_id: int) -> Sequence[int]:
        """The request's blocks, in order; empty if the cache is not addressed by block."""

    def truncate(self, request_id: int, length: int) -> None:
        """Drop a request's KV after its first `length` tokens. It keeps its blocks.

        This undoes draft tokens, between forward passes. `length` may be the current length. State
        is left to `StatefulKVCache.restore`, unless `RunnerConfig.keep_draft_states` returned True
        for the last batch: then this rolls it back too.
        """

    def commit(self, request_id: int, start: int, end: int) -> None:
        """Record that a forward pass has written positions [start, end)."""

    def free(self, request_ids: Collection[int]) -> None:
        """End requests, ignoring unknown ones. Their blocks stay valid as prefixes."""

    def discard(self, request_ids: Collection[int]) -> Collection[int]:
        """End the requests of a failed step, and invalidate their blocks. Returns any other
        requests that were lost with them."""

    def clear(self) -> None:
        """Forget all requests and prefixes."""

    def usage(self) -> tuple[int, int]:
        """How many blocks belong to open requests, and how many others still hold KV."""

    def resize(self, num_blocks: int, max_requests: int) -> None:
        """Change the capacity, if `spec` has `sizes`. Blocks beyond it lose their content, and
        their memory is freed. Requests that have any in their tables are ended next."""

    def free_memory(self) -> int:
        """Return the bytes left to allocate. Needed if `spec` has `sizes`."""

    def scratch(self) -> AbstractContextManager[int]:
        """Act as an empty cache within this context, without disturbing any request.

        Yields the one block that may be used.
        """

    def block_format(self) -> BlockFormat:
        """Describe a block as bytes, for offloading.

        May raise `CannotOffload`; then `owners`, `read` and `write` are never called.
        """

    def owners(self, blocks: Sequence[int]) -> Sequence[tuple[int | None, int]]:
        """The open request that each block belongs to, and the block's index in its table."""

    def read(self, blocks: Sequence[int]) -> Sequence[Buffer | None]:
        """A copy of the bytes of each block; None for one that is missing or not full."""

    def write(self, request_id: int, index: int, data: Sequence[Buffer]) -> None:
        """Append blocks that `read` returned to a request that has `index` full ones."""

    def read_state(self, request_id: int) -> Buffer:
        """A copy of all that the request has beyond its full blocks: the rest of its KV, and any
        state. That is a checkpoint, which every stage saves if one of them has state."""

    def write_state(self, request_id: int, data: Buffer) -> None:
        """Give a request that has only full blocks what `read_state` returned, after a `commit` to
        the same length. `data` is writable but must not change, and may be padded at its end."""


class StatefulKVCache(KVCache, Protocol):
    """A `KVCache` that also has state for each request, which every token overwrites.

    A request's state is empty after `open`, and is dropped by `free`, `discard` and `clear`.
    `scratch` must hide it, too. The engine rolls back state with the methods below
    (`worker/draft_rollback.py`), and never runs a row on a state of another position.
    """

    def snapshot(self, request_id: int) -> object:
        """A copy of the request's state, which may be empty. It stays on the device, and later
        forward passes must not change it."""

    def restore(self, request_id: int, snapshot: object) -> None:
        """Return to the request's latest snapshot, at most once, after `truncate` to its length."""


EncodeImage = Callable[[ImageInputs], ImageEmbeddings]
"""Runs the vision encoder. It is called from a thread of its own, beside forward passes, so it must
share no state with them. May raise anything."""


class MtpRow(NamedTuple):
    """Consecutive tokens of one sequence of a drafter's KV cache."""

    tokens: Sequence[int]
    hidden: NDArray[np.float32]  # (tokens, hidden): the state before each; zeros at position 0
    position: int = 0  # in that cache, below `pxd.wire.MTP_CONTEXT`; KV from here on is replaced
    sequence: int = 0


class DraftCache(Protocol):
    """A drafter's own KV cache, which all its sequences share. A drafter may raise anything."""

    max_sequences: int

    def remove(self, sequence: int, /) -> None:
        """Free the KV of a sequence."""


class MtpHead(DraftCache, Protocol):
    """A drafter that makes one token for each sequence in a pass."""

    def __call__(self, rows: Sequence[MtpRow]) -> tuple[Array | Candidates, NDArray[np.float32]]:
        """Return the logits ``(rows, vocab)`` after each row's last token, or their candidates,
        and the hidden states ``(rows, hidden)`` to feed back. The next call may overwrite them."""


class BlockHead(DraftCache, Protocol):
    """A drafter that makes all tokens of one sequence in a pass. Arguments are as in `MtpRow`."""

    def read(self, hidden: NDArray[np.float32], position: int, sequence: int) -> None:
        """Add tokens to its KV cache, given their `ForwardOutput.mtp_hidden`."""

    def draft(
        self, token: int, position: int, sequence: int
    ) -> NDArray[np.float32] | Candidates | list[int]:
        """Return the logits ``(drafts, vocab)`` of the tokens after `token`, their candidates, or
        its own choice."""


class RunnerConfig(NamedTuple):
    """What the engine needs to know about a loaded stage."""

    first: bool  # it has the embedding, and takes token ids
    last: bool  # it has `lm_head`, and returns logits
    vocab_size: int
    hidden_bytes: int  # of one token's outgoing hidden state
    hidden_dtype: DType = "f32"  # a type in which it takes hidden states
    max_model_len: int = sys.maxsize
    has_gpu: bool = False  # it computes on a GPU, even if its `ops` work on the host
    finds_candidates: bool = False  # it usually returns `DeviceLogits` where it may
    needs_heartbeat: bool = False  # see `pxd.worker.heartbeat`
    takes_images: bool = False  # it honors `ForwardBatch.images`
    encode_image: EncodeImage | None = None  # only on a first stage that takes images
    step_tokens: int = 0  # the max tokens of a step; if 0, `worker/step_size.py` measures it
    mtp_head: MtpHead | BlockHead | None = None  # only on the last stage
    keep_draft_states: Callable[[ForwardBatch, int], bool] | None = None
    """Asks the runner to keep the state after each of the next batch's n draft tokens. If it
    returns True, a `KVCache.truncate` right after that batch rolls back state, too."""
    spares_draft_states: Callable[[Step], bool] = lambda _: False
    """Whether the states that it has kept for other requests outlive a step."""
    rebuild_cache: Callable[[CacheTarget], None] | None = None
    """Replaces `kv_cache` with an empty one of another size. If that fails, no cache is left."""
    prepare: Callable[[ForwardBatch], None] = lambda _: None
    """Is told, while the device computes, of a batch that may run next. It has no inputs yet."""
    pair_bytes: int = 0
    """What a pass takes for each query-key pair, beyond the scratch memory."""
    decode_mismatch: str = ""
    """Says by how much decoding differs from prefill, if rounding cannot explain that."""
    wait_for_device: Callable[[], None] = lambda: None
    """Waits for the work that was queued on the device, and raises its errors."""


class ModelRunner(Protocol):
    """Runs the layers of one stage."""

    @property
    def config(self) -> RunnerConfig: ...

    @property
    def kv_cache(self) -> KVCache: ...

    @property
    def ops(self) -> ArrayOps:
        """The array functions with which the sampler works on this backend's logits."""

    def input_width(self, dtype: DType) -> int:
        """The number of columns of incoming hidden states of a float type."""

    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        """Run a batch, and write its KV to the cache. May raise anything."""

    def to_wire(self, hidden_states: Array) -> tuple[Tensor, Buffer]:
        """Encode float ``(tokens, hidden)`` for the next stage."""

    def skip_to(self, layer: int) -> None:
        """Run only the layers from `layer` on. Raises `ExecutorError` if it cannot begin there."""

    def deterministic(self) -> AbstractContextManager[None]:
        """Compute reproducibly within this context."""
