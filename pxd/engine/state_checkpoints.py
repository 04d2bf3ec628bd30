"""Decides where a prompt's state is saved, and names the blocks of such a checkpoint.

With recurrent layers or sliding windows, a request can start only from a checkpoint. One may be as
large as the KV of thousands of tokens, so they are saved only where later prompts are likely to
part from this one. Positions are counted in blocks here.
"""

import hashlib
from collections.abc import Collection, Sequence
from itertools import islice

from pxd.engine.blocks import BLOCK_TOKENS, BlockHash
from pxd.wire import ImageSpan, bidirectional_around

TAIL_TOKENS = 32
"""The next turn may differ in so many last tokens of a prompt: they open the answer, and templates
that drop earlier reasoning write them otherwise then."""

MIN_GAP = 4
"""A checkpoint within a prompt must be so many blocks after the one before."""

MIN_INTERVAL, INTERVAL_STATES = 32, 8
"""A long prompt also gets checkpoints at regular intervals of at least so many blocks, and at least
so many times the size of one."""


def checkpoint_hashes(prefix: BlockHash, state_blocks: int, count: int = 0) -> list[BlockHash]:
    """The hashes of the blocks of the checkpoint after `prefix`, or of the first `count`."""
    return [
        hashlib.sha256(b"pxd state %d of %d " % (index, state_blocks) + prefix).digest()
        for index in range(count or state_blocks)
    ]


def first_message_end(tokens: Sequence[int], ends: Collection[int]) -> int:
    """Where the system prompt and tools end. `ends` close messages. Short messages at the beginning
    do not count: gpt-oss has one with the date there."""
    indices = range(MIN_GAP * BLOCK_TOKENS, len(tokens))
    return next((index for index in indices if tokens[index] in ends), 0) // BLOCK_TOKENS


def save_positions(
    tokens: Sequence[int], ends: Collection[int], *, start: int, matched: int, state_blocks: int
) -> list[int]:
    """Where to save while a prompt is computed from `start` on, in ascending order.

    That is after its first message, before its last one, where it parts from the `matched` blocks
    of earlier prompts, at regular intervals, and just before its end.
    """
    end = (len(tokens) - TAIL_TOKENS) // BLOCK_TOKENS
    if end <= start:
        return []
    backwards = reversed(range(start * BLOCK_TOKENS, len(tokens)))
    message_ends = (index for index in backwards if tokens[index] in ends)
    last_message = next(islice(message_ends, 1, None), 0) // BLOCK_TOKENS
    interval = max(MIN_INTERVAL, INTERVAL_STATES * state_blocks)
    wanted = {first_message_end(tokens, ends), last_message, matched, *range(0, end, interval)}
    chosen = [start]
    for position in sorted(wanted):
        if chosen[-1] + MIN_GAP <= position < end:
            chosen.append(position)
    return [*chosen[1:], end]


def outside_images(positions: Sequence[int], images: Sequence[ImageSpan], start: int) -> list[int]:
    """Move ascending positions back to where rows may end. Only those after `start` are left."""
    moved = []
    for position in positions:
        while span := bidirectional_around(images, position * BLOCK_TOKENS):
            position = span.start // BLOCK_TOKENS
        moved.append(position)
    return [position for position in dict.fromkeys(moved) if position > start]
