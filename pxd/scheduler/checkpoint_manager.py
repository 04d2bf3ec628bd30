"""Prefix caching for models with recurrent or sliding-window layers, such as Mamba hybrids.

Such layers overwrite their state with every token, so cached KV alone is not enough to skip a
prefix. A sequence can resume only where an earlier one saved a checkpoint, a copy of that state.

Checkpoints are stored in blocks with hashes of their own, so they are evicted and offloaded like
KV. Positions count blocks: the checkpoint at position 3 is the state after 3 * `BLOCK_TOKENS`
tokens.
"""

from typing import NamedTuple

from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.blocks import BLOCK_TOKENS, BlockHash, BlockPool, blocks_for
from pxd.scheduler.capabilities import Capabilities
from pxd.scheduler.kv_offload import OffloadManager
from pxd.scheduler.requests import Sequence
from pxd.scheduler.state_checkpoints import (
    choose_save_positions,
    find_system_prompt_end,
    hash_checkpoint_block,
    move_out_of_images,
)
from pxd.wire import Embed, StateCheckpoint

STORED_CHECKPOINTS = 2
"""How many of a conversation's last checkpoints are offloaded, besides its system prompt's."""


class ResumePoint(NamedTuple):
    """Where a sequence can start computing. Position 0 needs no checkpoint."""

    position: int
    blocks: list[int]  # the checkpoint's blocks; empty if it has to be loaded from disk


def count_checkpoint_blocks(capabilities: Capabilities, position: int) -> int:
    """Return how many blocks the checkpoint at `position` fills."""
    if capabilities.whole_checkpoints:
        # The backend copies only whole sequences, so the checkpoint includes all KV before it.
        return capabilities.state_blocks + position
    return capabilities.state_blocks


class CheckpointManager:
    """Finds, saves and frees the state checkpoints of a scheduler's sequences.

    `checkpoint_pool` is `kv_pool` itself, unless the stages keep checkpoints in host memory.
    """

    def __init__(
        self,
        capabilities: Capabilities,
        kv_pool: BlockPool,
        checkpoint_pool: BlockPool,
        offload: OffloadManager,
    ) -> None:
        self._capabilities = capabilities
        self._kv_pool = kv_pool
        self._pool = checkpoint_pool
        self._has_host_pool = checkpoint_pool is not kv_pool
        self._offload = offload

    def num_blocks_at(self, position: int) -> int:
        return count_checkpoint_blocks(self._capabilities, position)

    def find_latest(
        self, sequence: Sequence, hashes: list[BlockHash], num_matched: int
    ) -> ResumePoint:
        """Find the last checkpoint whose preceding KV is cached or offloaded.

        `hashes` are those of the prompt's KV blocks, of which the first `num_matched` are cached.
        """
        num_blocks = blocks_for(sequence.num_known_tokens) + self._capabilities.state_blocks
        if not self._has_host_pool and num_blocks > self._kv_pool.capacity:
            # The pool is too small for both the sequence and a checkpoint.
            return ResumePoint(position=0, blocks=[])
        last = len(hashes)
        if not self._capabilities.whole_checkpoints:
            last = num_matched + len(self._offload.find(hashes[num_matched:]))
        for position in range(last, 0, -1):
            if blocks := self.find_blocks(self._pool, sequence, position):
                return ResumePoint(position, blocks)
            if self.find_blocks(self._offload.slots, sequence, position):
                return ResumePoint(position, blocks=[])
        return ResumePoint(position=0, blocks=[])

    def find_blocks(self, pool: BlockPool, sequence: Sequence, position: int) -> list[int]:
        """The blocks or slots of a sequence's checkpoint; empty unless all are there."""
        # Most positions have no checkpoint, so try the first block before hashing all.
        prefix_hash = sequence.hashes.hash_block(sequence.tokens, position - 1)
        size = self.num_blocks_at(position)
        if pool.block_of(hash_checkpoint_block(prefix_hash, 0, size)) is None:
            return []
        blocks = pool.find(self._checkpoint_hashes(sequence, position))
        return blocks if len(blocks) == size else []

    def plan_saves(self, sequence: Sequence, num_prompt_blocks: int) -> None:
        """Choose the positions at which a newly allocated sequence saves its state."""
        ends = sequence.request.message_ends
        start = sequence.restore_position
        if num_prompt_blocks and not isinstance(sequence.request.task, Embed):
            size = self.num_blocks_at(num_prompt_blocks)
            positions = choose_save_positions(
                sequence.tokens, ends, start=start, matched=sequence.num_matched, state_blocks=size
            )
            sequence.save_positions = move_out_of_images(positions, sequence.images, start)
        # The next conversation needs the system prompt's checkpoint, so it must outlive the others.
        system_end = find_system_prompt_end(sequence.tokens, ends)
        if 0 < system_end < start:
            blocks = self.find_blocks(self._pool, sequence, system_end)
            self._pool.touch(blocks)

    def add_to_step(self, sequence: Sequence, step: PlannedStep) -> None:
        """Add the restore and the save that belong to the row just added for `sequence`."""
        if sequence.restore_position:
            tokens = sequence.restore_position * BLOCK_TOKENS
            step.restores.append(
                StateCheckpoint(sequence.number, tokens, tuple(sequence.restore_blocks))
            )
            sequence.inflight_restore_position = sequence.restore_position
            sequence.restore_position = 0
        if (
            sequence.save_positions
            and sequence.save_positions[0] * BLOCK_TOKENS == sequence.num_sent
        ):
            self._add_save(sequence, step)

    def _add_save(self, sequence: Sequence, step: PlannedStep) -> None:
        """Save the next planned checkpoint, unless it is cached already or no blocks are free."""
        pool = self._pool
        position = sequence.save_positions.pop(0)
        size = self.num_blocks_at(position)
        if self.find_blocks(pool, sequence, position):
            return
        if self._has_host_pool and size > pool.num_empty:
            self._evict_replaced(sequence, position)
        if size <= pool.num_free:
            blocks = pool.allocate(size)
            sequence.inflight_saves[position] = blocks
            step.saves.append(StateCheckpoint(sequence.number, sequence.num_sent, tuple(blocks)))

    def choose_replaced(self, sequence: Sequence, position: int) -> list[int]:
        """The positions of the sequence's own host checkpoints that make room for a new one.

        The pool may hold only a few, so a conversation that would fill over half replaces its own.
        """
        pool = self._pool
        saved = [
            earlier
            for earlier in range(1, position)
            if earlier in sequence.inflight_saves or self.find_blocks(pool, sequence, earlier)
        ]
        system_end = find_system_prompt_end(sequence.tokens, sequence.request.message_ends)
        saved.sort(key=lambda earlier: earlier == system_end)  # The system prompt's goes last.
        size = self.num_blocks_at(position)
        num_owned = size + sum(map(self.num_blocks_at, saved))
        # Free no more than is missing, and no more than the sequence has beyond half the pool.
        excess = min(size - pool.num_empty, num_owned - pool.capacity // 2)
        replaced = []
        while saved and excess > 0:
            replaced.append(saved.pop(0))
            excess -= self.num_blocks_at(replaced[-1])
        return replaced

    def _evict_replaced(self, sequence: Sequence, position: int) -> None:
        """Free the blocks of `choose_replaced`. Stages run steps in order, and restore before they
        save, so this includes blocks that steps in flight use."""
        pool = self._pool
        pool.release(sequence.restore_blocks)
        sequence.restore_blocks = []
        for earlier in self.choose_replaced(sequence, position):
            pool.release(sequence.inflight_saves.pop(earlier, []))
            for block_hash in self._checkpoint_hashes(sequence, earlier):
                pool.evict(block_hash)

    def commit(self, sequence: Sequence, position: int) -> None:
        """Release the checkpoint that a row restored, and cache the one it saved at `position`."""
        if sequence.inflight_restore_position:
            sequence.inflight_restore_position = 0
            self._pool.release(sequence.restore_blocks)
            sequence.restore_blocks = []
        if blocks := sequence.inflight_saves.pop(position, []):
            hashes = self._checkpoint_hashes(sequence, position)
            for block, block_hash in zip(blocks, hashes, strict=True):
                # What is left of an earlier save must not become a part of this one.
                self._pool.discard(block_hash)
                self._pool.register(block, block_hash)
            self._pool.release(blocks)

    def invalidate(self, sequence: Sequence) -> None:
        """Uncache the checkpoint that a failed step was restoring, since it may be corrupt."""
        if sequence.inflight_restore_position:
            for block_hash in self._checkpoint_hashes(sequence, sequence.inflight_restore_position):
                self._pool.discard(block_hash)

    def free(self, sequence: Sequence) -> None:
        """Release all checkpoint blocks of a sequence, and cancel its planned saves."""
        for blocks in (sequence.restore_blocks, *sequence.inflight_saves.values()):
            self._pool.release(blocks)
        sequence.restore_blocks = []
        sequence.inflight_saves = {}
        sequence.save_positions = []
        sequence.restore_position = sequence.inflight_restore_position = 0
        sequence.must_load_checkpoint = False

    def offer_for_offloading(self, sequence: Sequence, hashes: list[BlockHash]) -> None:
        """Mark the checkpoints that the next turn will need, and their KV, for writing to disk.

        `hashes` are those of the sequence's cached KV blocks.
        """
        length = len(hashes)
        pools = self._pool, self._offload.slots
        saved = [
            position
            for position in range(1, length + 1)
            if any(self.find_blocks(pool, sequence, position) for pool in pools)
        ]
        system_end = find_system_prompt_end(sequence.tokens, sequence.request.message_ends)
        # List each checkpoint worth keeping, after the KV blocks that lead up to it.
        needed: list[BlockHash] = []
        start = 0
        for position in saved:
            if position != system_end and position not in saved[-STORED_CHECKPOINTS:]:
                self._offload.remove_candidates(self._checkpoint_hashes(sequence, position))
                continue
            if not self._capabilities.whole_checkpoints:
                needed += hashes[start:position]
            needed += self._checkpoint_hashes(sequence, position)
            start = position
        self._offload.add_candidates(needed, length)

    def _checkpoint_hashes(self, sequence: Sequence, position: int) -> list[BlockHash]:
        prefix_hash = sequence.hashes.hash_block(sequence.tokens, position - 1)
        size = self.num_blocks_at(position)
        return [hash_checkpoint_block(prefix_hash, index, size) for index in range(size)]
