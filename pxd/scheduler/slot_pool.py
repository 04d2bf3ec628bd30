"""Tracks which block each slot on disk holds.

A block's hash is the key to its file, so the disk keeps only a *label*: a one-way function of that
hash. A new session therefore learns only labels, and recognizes a block once a request has its
tokens.
"""

import hashlib
from collections.abc import Iterable, Mapping

from pxd.scheduler.blocks import BlockHash, BlockPool
from pxd.scheduler.state_checkpoints import keep_position

BlockLabel = bytes


def label_block(block_hash: BlockHash) -> BlockLabel:
    """Return the name under which a block is stored."""
    return keep_position(block_hash, hashlib.sha256(b"pxd block label 1" + block_hash).digest())


class SlotPool(BlockPool):
    """A pool in which a restored slot has its label in place of its hash, until it is looked up."""

    _has_labels = False

    def restore(self, hashes: Mapping[int, BlockLabel]) -> None:
        super().restore(hashes)
        self._has_labels = bool(hashes)

    def block_of(self, block_hash: BlockHash) -> int | None:
        slot = self._block_by_hash.get(block_hash)
        if slot is None and self._has_labels:
            slot = self._block_by_hash.pop(label_block(block_hash), None)
            if slot is not None:
                self._block_by_hash[block_hash] = slot
                self._hash_by_block[slot] = block_hash
        return slot

    def find(self, hashes: Iterable[BlockHash]) -> list[int]:
        slots = []
        for block_hash in hashes:
            if (slot := self.block_of(block_hash)) is None:
                break
            slots.append(slot)
        return slots

    def hash_of(self, slot: int) -> BlockHash:
        """Return the hash with which `find` has just found a slot."""
        return self._hash_by_block[slot]
