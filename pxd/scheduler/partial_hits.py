"""Finds prefix hits that end within a block.

A hash identifies a block only as a whole. So after a prompt's last full hit, its tokens are
compared with those of the cached blocks that follow the same prefix. The stages copy the best of
them to a block of the new request.
"""

from typing import NamedTuple

from pxd.scheduler.blocks import (
    BLOCK_TOKENS,
    BlockHash,
    BlockPool,
    count_common,
    round_down_to_blocks,
)
from pxd.scheduler.requests import Sequence

MAX_SIBLINGS = 64
"""Of the blocks that follow one prefix, only the latest are compared."""


class PartialHit(NamedTuple):
    num_tokens: int = 0
    block_hash: BlockHash = b""


class PartialHitIndex:
    """Knows the tokens of the blocks that `pool` caches."""

    def __init__(self, pool: BlockPool) -> None:
        self._pool = pool
        # By the hash of their prefix, which covers the salt, and then by their own.
        self._children: dict[BlockHash, dict[BlockHash, list[object]]] = {}

    def find(self, sequence: Sequence, start: int) -> PartialHit:
        """Return the longest hit in the block that begins at token `start`. It includes neither
        that block's last token nor the sequence's."""
        wanted = _list_inputs(sequence, start, min(start + BLOCK_TOKENS, len(sequence.tokens)) - 1)
        best = PartialHit()
        for block_hash, inputs in self._find_cached(sequence.hash_up_to(start)).items():
            num_common = count_common(inputs, wanted)
            if num_common > best.num_tokens:
                best = PartialHit(num_common, block_hash)
        return best

    def add(self, sequence: Sequence, end: int) -> None:
        """Index the block that is filled up to token `end`, and evict those that it extends."""
        start = round_down_to_blocks(end - 1)
        inputs = _list_inputs(sequence, start, end)
        parent = sequence.hash_up_to(start)
        siblings = self._children[parent] = self._find_cached(parent)
        for block_hash, other in siblings.items():
            if len(other) < len(inputs) and other == inputs[: len(other)]:
                self._pool.evict(block_hash)
        siblings[sequence.hash_up_to(end)] = inputs
        if len(siblings) > MAX_SIBLINGS:
            del siblings[next(iter(siblings))]
        if len(self._children) > 2 * self._pool.capacity:
            cached = {prefix: self._find_cached(prefix) for prefix in self._children}
            self._children = {prefix: blocks for prefix, blocks in cached.items() if blocks}

    def _find_cached(self, parent: BlockHash) -> dict[BlockHash, list[object]]:
        children = self._children.get(parent, {}).items()
        return {child: inputs for child, inputs in children if self._pool.find([child])}


def _list_inputs(sequence: Sequence, start: int, end: int) -> list[object]:
    """Return the tokens [start, end). An image's do not identify it, so they get its span."""
    inputs: list[object] = [*sequence.tokens[start:end]]
    for span in sequence.request.images:
        for position in range(max(start, span.start), min(end, span.end)):
            inputs[position - start] = sequence.tokens[position], span
    return inputs
