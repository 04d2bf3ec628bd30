"""Manages the KV cache of a pipeline: block tables, prefix caching, rollback and offloading.

The head does the bookkeeping for all stages, which mirror its block numbers. A sequence goes
through `allocate`, then `append_slot`, `rollback` and `commit` with each step, and at last `free`.
"""

from collections.abc import Iterable

from pxd.engine.batch import PlannedStep
from pxd.engine.blocks import BLOCK_TOKENS, BlockHash, BlockHashes, BlockPool, blocks_for
from pxd.engine.kv_offload import LoadPart, OffloadManager
from pxd.engine.requests import Sequence
from pxd.engine.scheduler_config import SchedulerConfig
from pxd.wire import MAX_CONTEXT, Embed

MAX_LOADING_BLOCKS = 256
"""The max blocks loaded at a time; a stage may hold each of them in memory twice."""

IDLE_STORE_BLOCKS = 16
"""How many blocks an idle pipeline offloads per step; a new request waits for that step."""


class KVCacheManager:
    """A block becomes a prefix hit only after every stage has computed all of it, and never holds
    the KV of a rejected draft token. Once all sequences are freed and all copies are done, every
    block is free."""

    def __init__(self, config: SchedulerConfig) -> None:
        self._config = config
        self.pool = BlockPool(config.kv_tokens // BLOCK_TOKENS)
        slots = config.offload_slots if config.prefix_cache else 0
        self.offload = OffloadManager(self.pool, slots=slots, stages=config.stages)
        # Sequences that wait for their turn to load offloaded blocks, and those that are loading.
        self._to_load: dict[int, Sequence] = {}
        self._loading: dict[int, Sequence] = {}
        # The sequence that is about to compute a block.
        self._computing: dict[BlockHash, Sequence] = {}
        # Whether an allocation has failed in this step.
        self._exhausted = False

    @property
    def capacity(self) -> int:
        """The max tokens of a sequence that runs alone."""
        return min(self.pool.capacity * BLOCK_TOKENS, MAX_CONTEXT)

    def hashes(self, salt: bytes) -> BlockHashes:
        return BlockHashes(self._config.root, BLOCK_TOKENS, salt)

    def longest_prefix(self, sequence: Sequence) -> list[int]:
        """The cached blocks that a sequence can start from."""
        return self.pool.find(self._prefix_hashes(sequence))

    def allocate(self, sequence: Sequence, watermark: int = 0) -> bool:
        """Give a sequence the blocks for its known tokens, starting with its prefix hits.

        Returns False, and allocates nothing, unless `watermark` blocks would stay free.
        """
        hits = self.longest_prefix(sequence)
        pool, shares = self.pool, self._config.shares_blocks
        reused = [block for block in hits if shares or pool.ref_count(block) == 0]
        copied = [block for block in hits if not shares and pool.ref_count(block) > 0]
        needed = blocks_for(sequence.num_known) - len(reused)
        idle = sum(pool.ref_count(block) == 0 for block in reused)
        if needed + watermark > pool.free - idle:
            self._exhausted = True
            return False
        for block in (*reused, *copied):
            pool.hold(block)
        fresh = pool.allocate(needed)
        in_place = set(reused)
        sequence.blocks = [block if block in in_place else fresh.pop() for block in hits]
        sequence.blocks += reversed(fresh)
        sequence.hits, sequence.pinned = tuple(hits), copied
        _skip_cached(sequence, len(hits))
        # Copies need not be cached while their originals are.
        sequence.num_committed_blocks = len(hits)
        hashes = self._prefix_hashes(sequence)
        self.offload.touch(hashes[: len(hits)])
        if self.offload.find(hashes[len(hits) : len(hits) + 1]):
            self._queue_load(sequence)
        return True

    def awaits_prefix(self, sequence: Sequence) -> bool:
        """Whether a new sequence should wait because another one is computing its prefix.

        If more of its prefix has been cached since `allocate`, it is allocated again.
        """
        if sequence.announced or sequence.loading:
            return False
        hashes, hits = self._prefix_hashes(sequence), len(sequence.hits)
        more_cached = hits < len(hashes) and self.pool.block_of(hashes[hits]) is not None
        if more_cached or not sequence.blocks:
            self.free(sequence)
            if not self.allocate(sequence):
                return True
        missing = hashes[len(sequence.hits) :]
        for block_hash in missing:
            self._computing.setdefault(block_hash, sequence)
        return bool(missing) and self._computing[missing[0]] is not sequence

    def append_slot(self, sequence: Sequence) -> bool:
        """Make sure that a sequence has a slot for its next token; False if no block is free."""
        if sequence.num_sent < len(sequence.blocks) * BLOCK_TOKENS:
            return True
        if not self.pool.free:
            self._exhausted |= self.offload.copying
            return False
        sequence.blocks += self.pool.allocate(1)
        return True

    def announce(self, sequence: Sequence, step: PlannedStep) -> None:
        """Send a sequence's block table with `step`. The stages copy its prefix hits first, so the
        originals may be reused from now on."""
        step.announce(sequence)
        self.pool.drop(sequence.pinned)
        sequence.pinned = []

    def rollback(self, sequence: Sequence, count: int) -> None:
        """Roll back the last `count` tokens sent. The sequence keeps its blocks; its next row
        starts that much earlier, which makes every stage truncate its KV."""
        sequence.num_sent -= count

    def commit(self, sequence: Sequence, num_computed: int) -> None:
        """Record that all stages hold the KV of so many tokens, and cache the full blocks."""
        sequence.num_computed = num_computed
        first, full = sequence.num_committed_blocks, num_computed // BLOCK_TOKENS
        if self._config.prefix_cache and full > first:
            hashes = sequence.hashes.of(sequence.tokens, full)
            for index in range(first, full):
                self.pool.register(sequence.blocks[index], hashes[index])
            self.offload.computed(hashes[first:])
            self._stop_computing(sequence, hashes[first:])
            sequence.num_committed_blocks = full

    def invalidate(self, sequence: Sequence) -> None:
        """Remove a sequence's blocks from the prefix cache: a stage has lost their content."""
        for block in sequence.blocks:
            self.pool.forget(block)

    def free(self, sequence: Sequence) -> None:
        """Free a sequence's blocks. Committed ones stay cached until they are evicted."""
        uncommitted = self._prefix_hashes(sequence)[sequence.num_committed_blocks :]
        self._stop_computing(sequence, uncommitted)
        self._to_load.pop(sequence.number, None)
        self._loading.pop(sequence.number, None)
        self.pool.drop(sequence.pinned)
        self.pool.drop(sequence.blocks)
        sequence.pinned, sequence.blocks = [], []

    def begin_step(self, step: PlannedStep) -> None:
        """Offload the blocks that will be evicted next. Call it before allocating any."""
        step.store = self.offload.store(blocks_for(self._config.step_tokens))
        self._exhausted = False

    def start_loads(self, step: PlannedStep) -> None:
        """Load offloaded blocks with `step`. Sequences with nothing more to load may run."""
        budget = MAX_LOADING_BLOCKS - self.offload.num_loading()
        parts = []
        for sequence in list(self._to_load.values()):
            if budget <= 0:
                break
            del self._to_load[sequence.number]
            first = sequence.num_computed // BLOCK_TOKENS
            slots = tuple(self.offload.find(self._prefix_hashes(sequence)[first : first + budget]))
            if not slots:
                sequence.loading = False
                continue
            self.announce(sequence, step)
            blocks = tuple(sequence.blocks[first : first + len(slots)])
            parts.append(LoadPart(sequence.number, first, blocks, slots))
            self._loading[sequence.number] = sequence
            budget -= len(slots)
        if parts:
            step.load = self.offload.load(parts)

    def end_step(self, step: PlannedStep, *, idle: bool) -> None:
        """Add lost copies to a step. If the pipeline is `idle`, offload blocks ahead of time."""
        if step.rows or self._exhausted:
            # Avoid resending these in a step of their own: a stage in trouble would fail it again
            # at once.
            step.store = step.store or self.offload.resend("store")
            step.load = step.load or self.offload.resend("load")
        if idle and step.is_empty:
            step.store = self.offload.store_ahead(IDLE_STORE_BLOCKS)

    def step_lost(self, step: PlannedStep) -> list[int]:
        """Handle a step that a stage may have missed; returns the requests waiting for its load."""
        self.offload.lost(step.store)
        return [part.request for part in self.offload.lost(step.load)]

    def copy_done(self, event: int, stage: int, failed: Iterable[int]) -> list[Sequence]:
        """Record that a stage has finished a copy, except for the slots `failed`.

        Returns the sequences whose load failed, which must be preempted.
        """
        broken = []
        for part, intact in self.offload.done(event, stage, failed):
            sequence = self._loading.pop(part.request, None)
            if sequence is None:
                continue
            if intact:
                _skip_cached(sequence, part.first + len(part.blocks))
                self.commit(sequence, sequence.num_computed)
                self._queue_load(sequence)
            else:
                broken.append(sequence)
        return broken

    def _prefix_hashes(self, sequence: Sequence) -> list[BlockHash]:
        """Hashes of the blocks that need no computing if they are cached."""
        task = sequence.request.task
        # A mean needs the hidden states of all tokens, which the KV cache does not have.
        averages = isinstance(task, Embed) and task.pooling != "lasttoken"
        if not self._config.prefix_cache or averages:
            return []
        # The last token must always be fed, because its logits are needed.
        return sequence.hashes.of(sequence.tokens, (len(sequence.tokens) - 1) // BLOCK_TOKENS)

    def _queue_load(self, sequence: Sequence) -> None:
        sequence.loading = True
        self._to_load[sequence.number] = sequence

    def _stop_computing(self, sequence: Sequence, hashes: Iterable[BlockHash]) -> None:
        for block_hash in hashes:
            if self._computing.get(block_hash) is sequence:
                del self._computing[block_hash]


def _skip_cached(sequence: Sequence, blocks: int) -> None:
    """Start a sequence after its first `blocks` blocks, which come from the cache."""
    sequence.num_sent = sequence.num_computed = blocks * BLOCK_TOKENS
    # After a preemption it finds what it has computed itself, which is no cache hit to report.
    if not sequence.preemptions:
        sequence.num_cached = sequence.num_computed
