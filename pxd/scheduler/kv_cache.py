"""Manages the KV cache of a pipeline: block tables, prefix caching, rollback and offloading.

The head does the bookkeeping for all stages, which mirror its block numbers. A sequence goes
through `allocate`, then `append_slot`, `rollback` and `commit` with each step, and finally `free`.

If the model has state, a sequence can start only from a checkpoint (`state_checkpoints.py`). These
are blocks with hashes of their own, so they are evicted and offloaded like KV. They come from the
same pool, or from a second one if the stages keep checkpoints on their hosts.

Unless named otherwise, positions and lengths in this module count blocks, not tokens.

Terms:
- State: what recurrent or sliding-window layers keep per request. `Capabilities.state_blocks` is 0
  for a model without any. A checkpoint is a copy of the state at one position. With
  `whole_checkpoints`, it also contains all KV before that position.
- Matched blocks: the cached blocks of a prompt's prefix. Hits are those that it really uses. With
  state, the hits end at the last checkpoint.
- Hold, drop: add or remove a reference to a block. A block without references is free. It is also
  blank if it caches nothing, so that allocating it evicts nothing.
- Store, load: copy a block to or from a slot on disk (offloading).
- Save, restore: copy a request's state to or from a checkpoint.
- Announce: tell the stages of a sequence and its blocks.

For each step, the scheduler calls `begin_step`, `allocate` for new sequences, `start_loads`,
`announce` and `add_checkpoints` for each row, and `end_step`.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from itertools import islice

from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.blocks import BLOCK_TOKENS, BlockHash, BlockHashes, BlockPool, blocks_for
from pxd.scheduler.kv_offload import LoadPart, OffloadManager
from pxd.scheduler.requests import Sequence
from pxd.scheduler.scheduler_config import SchedulerConfig, Stores
from pxd.scheduler.state_checkpoints import (
    checkpoint_hashes,
    first_message_end,
    outside_images,
    save_positions,
)
from pxd.wire import MAX_CONTEXT, MAX_EVICTED, MAX_MOVES, Embed, ImageSpan, StateCheckpoint

MAX_COPY_BYTES = 128 << 20
"""How much is loaded or stored at a time; a stage may hold it in the host's memory twice."""

IDLE_STORE_BYTES = 32 << 20
"""How much an idle pipeline offloads per step; a new request waits for that step."""

MAX_STEP_BLOCKS = 256
"""The max blocks copied in a step, however small they are: each has a fixed cost."""

STORED_CHECKPOINTS = 2
"""How many of a conversation's last checkpoints are offloaded, besides its system prompt's."""

MAX_PADDING_SHARE = 0.25
"""Cached prefixes give up at most this share of the pool for the padding of batches."""

FIRST_HOST_BLOCK = 1 << 30
"""The blocks of host checkpoints are numbered from here on, above those of any KV cache."""


class KVCacheManager:
    """Allocates, caches and offloads the blocks of a scheduler's sequences.

    A block becomes a prefix hit only after every stage has computed all of it, and never holds the
    KV of a rejected draft token. Once all sequences are freed and all copies are done, every block
    is free.
    """

    def __init__(self, config: SchedulerConfig) -> None:
        self._config = config
        self._capabilities = config.capabilities
        self.pool = BlockPool(config.capabilities.kv_tokens // BLOCK_TOKENS)
        self.checkpoint_pool = self.pool
        if num_checkpoints := config.capabilities.host_checkpoints:
            num_blocks = num_checkpoints * self._checkpoint_size(self.pool.capacity)
            self.checkpoint_pool = BlockPool(num_blocks, FIRST_HOST_BLOCK)
        slots = config.capabilities.offload_slots if config.capabilities.prefix_cache else 0
        self.offload = OffloadManager(
            self.pool, self.checkpoint_pool, slots=slots, stages=config.stages
        )
        # Sequences that wait for their turn to load offloaded blocks, and those that are loading.
        self._to_load: dict[int, Sequence] = {}
        self._loading: dict[int, Sequence] = {}
        # The sequence that is about to compute a block.
        self._computing: dict[BlockHash, Sequence] = {}
        self.unsent_moves: dict[int, int] = {}
        """{new block: old block} for the moves that the stages have not been sent yet."""
        # Whether an allocation has failed in this step.
        self._lacks_blocks = False
        # Whether this step may offload, and the blocks that it must offload to make room.
        self._may_store = False
        self._victims: list[BlockHash] = []
        # By position, the blocks that were cached there; see `Capabilities.max_branches`.
        self._branches: defaultdict[int, set[BlockHash]] = defaultdict(set)

    @property
    def awaits_store(self) -> bool:
        """Whether an allocation in this step waits until the blocks that it evicts are stored."""
        return bool(self._victims)

    @property
    def capacity(self) -> int:
        """The max tokens of a sequence that runs alone."""
        return min(self.pool.capacity * BLOCK_TOKENS, MAX_CONTEXT)

    def resize(self, num_blocks: int, running: Collection[Sequence]) -> None:
        """Change the capacity. Blocks beyond it move to blank blocks, while there are any."""
        # Blocks that a copy reads or fills, now or soon, must keep their numbers.
        fixed = self.offload.held_blocks()
        for sequence in running:
            if sequence.must_load_checkpoint:
                fixed.update(sequence.restore_from)
        moves = self.pool.resize(num_blocks, fixed, MAX_MOVES - len(self.unsent_moves))
        for source, target in moves.items():
            # If a block moves twice before the stages are told, they make one move.
            self.unsent_moves[target] = self.unsent_moves.pop(source, source)
        for sequence in running:
            sequence.hits = tuple(moves.get(block, block) for block in sequence.hits)
            for blocks in sequence.held:
                blocks[:] = (moves.get(block, block) for block in blocks)

    def holds_excess(self, sequence: Sequence) -> bool:
        """Whether a sequence holds blocks beyond the capacity, since the pool has shrunk."""
        return any(self.pool.excess.intersection(blocks) for blocks in sequence.held)

    def hashes(self, salt: bytes, images: tuple[ImageSpan, ...] = ()) -> BlockHashes:
        return BlockHashes(self._config.root, BLOCK_TOKENS, salt, images)

    def longest_prefix(self, sequence: Sequence) -> list[int]:
        """The cached blocks that match the beginning of a sequence."""
        return self.pool.find(self._prefix_hashes(sequence))

    def allocate(self, sequence: Sequence, watermark: int = 0) -> bool:
        """Give a sequence the blocks for its known tokens, starting with its prefix hits.

        Returns False, and allocates nothing, if fewer than `watermark` blocks would stay free, or
        if the blocks to evict must be offloaded first (`awaits_store`).
        """
        pool = self.pool
        matched = self.longest_prefix(sequence)
        start = len(matched)
        checkpoint: list[int] = []
        num_to_load = 0
        if self._capabilities.state_blocks:
            start, checkpoint = self._find_checkpoint(sequence, len(matched))
            if start and not checkpoint:
                # The checkpoint is only on disk, so it needs blocks to be loaded into.
                num_to_load = self._checkpoint_size(start)
        hits = [] if self._capabilities.whole_checkpoints else matched[:start]

        # Stages that cannot share blocks copy the hits that are in use into fresh blocks.
        copied = []
        if not self._capabilities.shares_blocks:
            copied = [block for block in hits if pool.ref_count(block) > 0]
        in_place = set(hits).difference(copied)
        num_fresh = blocks_for(sequence.num_known) - len(in_place)
        if not self._hold_if_room(hits, checkpoint, num_fresh, num_to_load, watermark):
            self._lacks_blocks = True
            return False

        fresh = pool.allocate(num_fresh)
        sequence.blocks = [block if block in in_place else fresh.pop() for block in hits]
        sequence.blocks += reversed(fresh)
        sequence.hits = tuple(hits)
        sequence.pinned = copied
        _skip_cached(sequence, start if self._capabilities.whole_checkpoints else len(hits))
        # Copies need not be cached while their originals are.
        sequence.num_committed_blocks = len(hits)
        sequence.num_matched = len(matched)
        self.offload.touch(self._prefix_hashes(sequence)[: len(hits)])
        if self._capabilities.state_blocks:
            sequence.restore_at = start
            sequence.must_load_checkpoint = num_to_load > 0
            sequence.restore_from = checkpoint or self.checkpoint_pool.allocate(num_to_load)
            self._plan_checkpoints(sequence)
        _, offloaded_slots = self._next_load(sequence, limit=1)
        if offloaded_slots:
            self._queue_load(sequence)
        return True

    def _hold_if_room(
        self,
        hits: list[int],
        checkpoint: list[int],
        num_fresh: int,
        num_to_load: int,
        watermark: int,
    ) -> bool:
        """Hold `hits` and `checkpoint` if the sequence's other blocks can be allocated now.

        Those are `num_fresh` for KV and `num_to_load` for a checkpoint. Returns whether they can.
        """
        cached = ((self.pool, hits), (self.checkpoint_pool, checkpoint))
        # Both pools may be the same one.
        allocated = Counter({self.pool: num_fresh}) + Counter({self.checkpoint_pool: num_to_load})
        needed = allocated + Counter({self.pool: watermark})
        for pool, blocks in cached:
            # A cached block without references counts as free, until it is held below.
            needed[pool] += sum(1 for block in blocks if pool.ref_count(block) == 0)
        if any(count > pool.free for pool, count in needed.items()):
            return False
        for pool, blocks in cached:
            for block in blocks:
                pool.hold(block)
        # This comes after holding the hits, so that they do not count as about to be evicted.
        if not any(self._queue_stores_for(pool, count) for pool, count in allocated.items()):
            return True
        for pool, blocks in cached:
            pool.drop(blocks)
        return False

    def _queue_stores_for(self, pool: BlockPool, count: int) -> bool:
        """Queue for storing the valuable blocks that allocating `count` blocks would evict.

        Returns True if there are any. The allocation must then wait until `end_step` has stored
        them.
        """
        if not self._may_store or count <= pool.blank:
            return False
        if self._capabilities.whole_checkpoints:
            # Their sizes differ, and a checkpoint is lost with any of its blocks.
            count += self._checkpoint_size(self.pool.capacity)
        evicted = (block_hash for _, block_hash in pool.next_evicted(count))
        victims = list(filter(self.offload.stores_before_eviction, evicted))
        self._victims += victims
        return bool(victims)

    def _checkpoint_size(self, position: int) -> int:
        """How many blocks the checkpoint after `position` blocks fills."""
        if self._capabilities.whole_checkpoints:
            return self._capabilities.state_blocks + position
        return self._capabilities.state_blocks

    def _checkpoint_hashes(
        self, sequence: Sequence, position: int, count: int = 0
    ) -> list[BlockHash]:
        """Hash the first `count` blocks of the checkpoint at `position`; all if `count` is 0."""
        prefix = sequence.hashes.at(sequence.tokens, position - 1)
        return checkpoint_hashes(prefix, self._checkpoint_size(position), count)

    def _find_checkpoint(self, sequence: Sequence, matched: int) -> tuple[int, list[int]]:
        """Find the last checkpoint whose preceding KV is cached or offloaded.

        Returns its position, 0 if there is none, and its blocks, empty if it must be loaded.
        """
        num_blocks = blocks_for(sequence.num_known) + self._capabilities.state_blocks
        if self.checkpoint_pool is self.pool and num_blocks > self.pool.capacity:
            return 0, []  # The pool is too small for both the sequence and a checkpoint.
        hashes = self._prefix_hashes(sequence)
        last = len(hashes)
        if not self._capabilities.whole_checkpoints:
            last = matched + len(self.offload.find(hashes[matched:]))
        for position in range(last, 0, -1):
            if blocks := self._checkpoint_in(self.checkpoint_pool, sequence, position):
                return position, blocks
            if self._checkpoint_in(self.offload.slots, sequence, position):
                return position, []
        return 0, []

    def _checkpoint_in(self, pool: BlockPool, sequence: Sequence, position: int) -> list[int]:
        """The blocks or slots of a sequence's checkpoint; empty unless all are there."""
        # Most positions have no checkpoint, so try the first block before hashing all.
        if not pool.find(self._checkpoint_hashes(sequence, position, count=1)):
            return []
        blocks = pool.find(self._checkpoint_hashes(sequence, position))
        return blocks if len(blocks) == self._checkpoint_size(position) else []

    def _plan_checkpoints(self, sequence: Sequence) -> None:
        """Choose the positions at which a newly allocated sequence saves its state."""
        ends = sequence.request.message_ends
        start = sequence.restore_at
        length = len(self._prefix_hashes(sequence))
        if length and not isinstance(sequence.request.task, Embed):
            size = self._checkpoint_size(length)
            positions = save_positions(
                sequence.tokens, ends, start=start, matched=sequence.num_matched, state_blocks=size
            )
            sequence.save_at = outside_images(positions, sequence.images, start)
        # The next conversation needs the system prompt's checkpoint, so it must outlive the others.
        system_end = first_message_end(sequence.tokens, ends)
        if 0 < system_end < start:
            blocks = self._checkpoint_in(self.checkpoint_pool, sequence, system_end)
            self.checkpoint_pool.touch(blocks)

    def claim_or_await_prefix(self, sequence: Sequence) -> bool:
        """Claim a new sequence's uncached blocks, so that others do not compute them too.

        Returns True if the sequence must wait, because another has claimed its next block. If more
        of its prefix has been cached since `allocate`, the sequence is first allocated again.
        Should that fail, it waits without blocks until a later call succeeds.
        """
        if sequence.announced or sequence.loading:
            return False
        hashes = self._prefix_hashes(sequence)
        matched = sequence.num_matched
        more_cached = bool(self.pool.find(hashes[matched : matched + 1]))
        if more_cached or not sequence.blocks:
            self.free(sequence)
            if not self.allocate(sequence):
                return True
        missing = hashes[sequence.num_matched :]
        for block_hash in missing:
            self._computing.setdefault(block_hash, sequence)
        return bool(missing) and self._computing[missing[0]] is not sequence

    def knows_start(self, sequence: Sequence) -> bool:
        """Whether a sequence will compute all that follows `num_sent`: it loads no blocks, and
        `claim_or_await_prefix` has found none to wait for."""
        if sequence.loading:
            return False
        if sequence.announced:
            return True
        missing = self._prefix_hashes(sequence)[sequence.num_matched :]
        if not sequence.blocks:
            return False
        return not missing or self._computing.get(missing[0]) is sequence

    def append_slot(self, sequence: Sequence) -> bool:
        """Make room in a sequence's blocks for its next token; False if no block is free."""
        if sequence.num_sent < len(sequence.blocks) * BLOCK_TOKENS:
            return True
        if not self.pool.free:
            self._lacks_blocks |= self.offload.copying
            return False
        sequence.blocks += self.pool.allocate(1)
        return True

    def announce(self, sequence: Sequence, step: PlannedStep) -> None:
        """Send a sequence's block table with `step`. The stages copy its prefix hits first, so the
        originals may be reused from now on."""
        step.announce(sequence)
        self.pool.drop(sequence.pinned)
        sequence.pinned = []

    def awaits_checkpoint_room(self, sequence: Sequence, count: int) -> bool:
        """Whether a row of `count` tokens must wait for room for the host checkpoint at its end.

        This also queues the stores that will make that room.
        """
        pool = self.checkpoint_pool
        if pool is self.pool or not sequence.save_at:
            return False
        position = sequence.save_at[0]
        size = self._checkpoint_size(position)
        if sequence.num_sent + count < position * BLOCK_TOKENS or size <= pool.blank:
            return False
        num_replaced = sum(map(self._checkpoint_size, self._replaced_by(sequence, position)))
        # Host blocks have the highest numbers, so this asks whether a copy holds any of them.
        is_copying = max(self.offload.held_blocks(), default=0) >= pool.first
        must_wait = is_copying or self._queue_stores_for(pool, size - num_replaced)
        self._lacks_blocks |= must_wait
        return must_wait

    def add_checkpoints(self, sequence: Sequence, step: PlannedStep) -> None:
        """Restore and save state as the sequence's row, just added to `step`, needs it. A save is
        left out if there is no room."""
        if sequence.restore_at:
            tokens = sequence.restore_at * BLOCK_TOKENS
            step.restores.append(
                StateCheckpoint(sequence.number, tokens, tuple(sequence.restore_from))
            )
            sequence.restored_at = sequence.restore_at
            sequence.restore_at = 0
        if not sequence.save_at or sequence.save_at[0] * BLOCK_TOKENS != sequence.num_sent:
            return
        pool = self.checkpoint_pool
        position = sequence.save_at.pop(0)
        size = self._checkpoint_size(position)
        if self._checkpoint_in(pool, sequence, position):
            return
        if pool is not self.pool and size > pool.blank:
            self._replace_checkpoints(sequence, position)
        if size <= pool.free:
            blocks = pool.allocate(size)
            sequence.saving[position] = blocks
            step.saves.append(StateCheckpoint(sequence.number, sequence.num_sent, tuple(blocks)))

    def _replaced_by(self, sequence: Sequence, position: int) -> list[int]:
        """The positions of the sequence's own host checkpoints that make room for a new one.

        The pool may hold only a few, so a conversation that would fill over half replaces its own.
        """
        pool = self.checkpoint_pool
        saved = [
            earlier
            for earlier in range(1, position)
            if earlier in sequence.saving or self._checkpoint_in(pool, sequence, earlier)
        ]
        system_end = first_message_end(sequence.tokens, sequence.request.message_ends)
        saved.sort(key=lambda earlier: earlier == system_end)  # The system prompt's goes last.
        size = self._checkpoint_size(position)
        num_owned = size + sum(map(self._checkpoint_size, saved))
        # Free no more than is missing, and no more than the sequence has beyond half the pool.
        excess = min(size - pool.blank, num_owned - pool.capacity // 2)
        replaced = []
        while saved and excess > 0:
            replaced.append(saved.pop(0))
            excess -= self._checkpoint_size(replaced[-1])
        return replaced

    def _replace_checkpoints(self, sequence: Sequence, position: int) -> None:
        """Free the blocks of `_replaced_by`. Stages run steps in order, and restore before they
        save, so this includes blocks that steps in flight use."""
        pool = self.checkpoint_pool
        pool.drop(sequence.restore_from)
        sequence.restore_from = []
        for earlier in self._replaced_by(sequence, position):
            pool.drop(sequence.saving.pop(earlier, []))
            for block_hash in self._checkpoint_hashes(sequence, earlier):
                pool.evict(block_hash)

    def rollback(self, sequence: Sequence, count: int) -> None:
        """Roll back the last `count` tokens sent. The sequence keeps its blocks; its next row
        starts that much earlier, which makes every stage truncate its KV."""
        sequence.num_sent -= count

    def commit(self, sequence: Sequence, num_computed: int) -> None:
        """Record that all stages hold the KV of `num_computed` tokens, and cache full blocks."""
        sequence.num_computed = num_computed
        first = sequence.num_committed_blocks
        num_full = num_computed // BLOCK_TOKENS
        if self._capabilities.prefix_cache and num_full > first:
            hashes = sequence.hashes.of(sequence.tokens, num_full)
            for index in range(first, num_full):
                self._register(sequence.blocks[index], hashes[index])
                self._limit_branches(index, hashes[index])
            self._stop_computing(sequence, hashes[first:])
            sequence.num_committed_blocks = num_full
        self._commit_checkpoints(sequence, num_full)

    def _commit_checkpoints(self, sequence: Sequence, position: int) -> None:
        """Release the checkpoint that a row restored, and cache the one it saved at `position`."""
        if sequence.restored_at:
            sequence.restored_at = 0
            self.checkpoint_pool.drop(sequence.restore_from)
            sequence.restore_from = []
        if blocks := sequence.saving.pop(position, []):
            hashes = self._checkpoint_hashes(sequence, position)
            for block, block_hash in zip(blocks, hashes, strict=True):
                # What is left of an earlier save must not become a part of this one.
                self.checkpoint_pool.discard(block_hash)
                self.checkpoint_pool.register(block, block_hash)
            self.checkpoint_pool.drop(blocks)

    def _limit_branches(self, position: int, block_hash: BlockHash) -> None:
        """Count a block that is cached at `position`, and keep to `Capabilities.max_branches`."""
        limit = self._capabilities.max_branches
        if not limit:
            return
        hashes = self._branches[position]
        # Forget, in place, the branches that have been evicted since.
        hashes -= {cached for cached in hashes if self.pool.block_of(cached) is None}
        hashes.add(block_hash)
        for _ in range(len(hashes) - limit):
            self.pool.evict_oldest(hashes)

    def _register(self, block: int, block_hash: BlockHash) -> None:
        if self._capabilities.state_blocks:
            # Cached blocks after a checkpoint are computed again. The older copy would be evicted
            # early, and all blocks after it could then not be found.
            self.pool.evict(block_hash)
        self.pool.register(block, block_hash)

    def invalidate(self, sequence: Sequence) -> None:
        """Remove a sequence's blocks from the prefix cache: a stage has lost their content."""
        for block in sequence.blocks:
            self.pool.forget(block)
        if sequence.restored_at:
            for block_hash in self._checkpoint_hashes(sequence, sequence.restored_at):
                self.checkpoint_pool.discard(block_hash)

    def free(self, sequence: Sequence) -> None:
        """Free a sequence's blocks. Committed ones stay cached until they are evicted."""
        if self.offload.slots.capacity and not isinstance(sequence.request.task, Embed):
            self._offer_for_offloading(sequence)
        uncommitted = self._prefix_hashes(sequence)[sequence.num_committed_blocks :]
        self._stop_computing(sequence, uncommitted)
        self._to_load.pop(sequence.number, None)
        self._loading.pop(sequence.number, None)
        self.pool.drop(sequence.pinned)
        self.pool.drop(sequence.blocks)
        sequence.pinned = []
        sequence.blocks = []
        for blocks in (sequence.restore_from, *sequence.saving.values()):
            self.checkpoint_pool.drop(blocks)
        sequence.restore_from = []
        sequence.saving = {}
        sequence.save_at = []
        sequence.restore_at = sequence.restored_at = 0
        sequence.must_load_checkpoint = False

    def _offer_for_offloading(self, sequence: Sequence) -> None:
        """Mark for offloading the blocks that the conversation's next turn will look for."""
        length = sequence.num_committed_blocks
        hashes = sequence.hashes.of(sequence.tokens, length)
        if not self._capabilities.state_blocks:
            self.offload.used(hashes, length)
            return
        pools = self.checkpoint_pool, self.offload.slots
        saved = [
            position
            for position in range(1, length + 1)
            if any(self._checkpoint_in(pool, sequence, position) for pool in pools)
        ]
        system_end = first_message_end(sequence.tokens, sequence.request.message_ends)
        # List each checkpoint worth keeping, after the KV blocks that lead up to it.
        needed: list[BlockHash] = []
        start = 0
        for position in saved:
            if position != system_end and position not in saved[-STORED_CHECKPOINTS:]:
                self.offload.skip(self._checkpoint_hashes(sequence, position))
                continue
            if not self._capabilities.whole_checkpoints:
                needed += hashes[start:position]
            needed += self._checkpoint_hashes(sequence, position)
            start = position
        self.offload.used(needed, length)

    def _blocks_per_copy(self, nbytes: int) -> int:
        """Return how many blocks a copy of about `nbytes` may have; at least one."""
        return min(max(1, nbytes // (self._capabilities.slot_bytes or 1)), MAX_STEP_BLOCKS)

    def begin_step(self, step: PlannedStep, running: Collection[Sequence], stores: Stores) -> None:
        """Offload blocks that will be evicted next. Call it before allocating any."""
        num_padding = self._padding(running)
        may_store = stores != "nothing"
        # Make blocks blank for padding, but stop at one that should be stored first.
        for _, block_hash in self.pool.next_evicted(num_padding):
            if may_store and self.offload.stores_before_eviction(block_hash):
                break
            self.pool.evict(block_hash)
        if may_store:
            step_blocks = blocks_for(self._config.step_tokens)
            limit = min(step_blocks, self._blocks_per_copy(MAX_COPY_BYTES))
            step.store = self.offload.store(limit, step_blocks + num_padding)
        self._lacks_blocks = False
        self._may_store = may_store and not self.offload.restoring
        self._victims = []

    def _padding(self, running: Collection[Sequence]) -> int:
        """How many blocks to keep blank. Stages that cannot share blocks pad a batch to its longest
        sequence, and would have to run them one by one once cached prefixes fill their memory."""
        if self._capabilities.shares_blocks or len(running) < 2:
            return 0
        sizes = [len(sequence.blocks) for sequence in running]
        width = max(sizes) + 1
        limit = int(MAX_PADDING_SHARE * self.pool.capacity)
        num_padding = 0
        for size in sizes:
            gap = width - size
            # A sequence that is far shorter than the longest will be in another batch.
            num_padding += gap if gap <= limit else 2
        return min(num_padding, limit)

    def add_evicted(self, step: PlannedStep) -> None:
        """Add the blocks that have become blank to a step that will be sent, if they would
        otherwise take the stages' memory or branches."""
        if not self._capabilities.shares_blocks or self._capabilities.max_branches:
            step.evicted = tuple(islice(self.pool.blanked, MAX_EVICTED))
            self.pool.blanked.difference_update(step.evicted)

    def start_loads(self, step: PlannedStep) -> list[Sequence]:
        """Load offloaded blocks with `step`. Sequences with nothing more to load may run.

        Returns the sequences that can no longer reach their checkpoint, which must be preempted.
        """
        budget = self._blocks_per_copy(MAX_COPY_BYTES) - self.offload.num_loading()
        parts = []
        stranded = []
        for sequence in list(self._to_load.values()):
            if budget <= 0:
                break
            del self._to_load[sequence.number]
            first = sequence.num_computed // BLOCK_TOKENS
            blocks, slots = self._next_load(sequence, budget)
            if not slots:
                sequence.loading = False
                if first < sequence.restore_at or sequence.must_load_checkpoint:
                    stranded.append(sequence)
                continue
            self.announce(sequence, step)
            parts.append(LoadPart(sequence.number, first, tuple(blocks), tuple(slots)))
            self._loading[sequence.number] = sequence
            budget -= len(slots)
        if parts:
            step.load = self.offload.load(parts)
        return stranded

    def _next_load(self, sequence: Sequence, limit: int) -> tuple[list[int], list[int]]:
        """Return the blocks to load next, and the slots to load them from.

        KV comes first, up to `limit` blocks at a time. The checkpoint comes last, in one piece.
        """
        hashes = self._prefix_hashes(sequence)
        first = sequence.num_computed // BLOCK_TOKENS
        if self._capabilities.state_blocks:
            hashes = hashes[: sequence.restore_at]
        if first == sequence.restore_at and sequence.must_load_checkpoint:
            return sequence.restore_from, self._checkpoint_in(self.offload.slots, sequence, first)
        slots = self.offload.find(hashes[first : first + limit])
        return sequence.blocks[first : first + len(slots)], slots

    def end_step(self, step: PlannedStep, *, idle: bool) -> None:
        """Add to a step the stores that requests wait for, and lost copies. If the pipeline is
        `idle`, offload blocks ahead of time."""
        if self._victims and not step.store:
            step.store = self.offload.store_victims(
                self._victims, self._blocks_per_copy(MAX_COPY_BYTES)
            )
        if step.rows or self._lacks_blocks:
            # Avoid resending lost copies in a step of their own: a stage in trouble would fail it
            # again at once.
            step.store = step.store or self.offload.resend("store")
            step.load = step.load or self.offload.resend("load")
        if idle and step.is_empty:
            step.store = self.offload.store_ahead(self._blocks_per_copy(IDLE_STORE_BYTES))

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
            if not intact:
                broken.append(sequence)
                continue
            # A part is either the whole checkpoint, or a run of KV blocks.
            if list(part.blocks) == sequence.restore_from:
                sequence.must_load_checkpoint = False
            else:
                _skip_cached(sequence, part.first + len(part.blocks))
                self.commit(sequence, sequence.num_computed)
            self._queue_load(sequence)
        return broken

    def _prefix_hashes(self, sequence: Sequence) -> list[BlockHash]:
        """Hashes of the blocks that need no computing if they are cached."""
        task = sequence.request.task
        # A mean needs the hidden states of all tokens, which the KV cache does not have.
        averages = isinstance(task, Embed) and task.pooling != "lasttoken"
        if not self._capabilities.prefix_cache or averages:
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


def _skip_cached(sequence: Sequence, num_blocks: int) -> None:
    """Start a sequence after its first `num_blocks` blocks, which come from the cache."""
    sequence.num_sent = sequence.num_computed = num_blocks * BLOCK_TOKENS
    # After a preemption it finds what it has computed itself, which is no cache hit to report.
    if not sequence.preemptions:
        sequence.num_cached = sequence.num_computed
