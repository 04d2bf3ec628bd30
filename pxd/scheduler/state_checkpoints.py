"""Decides where a prompt's state is saved, and names the blocks of such a checkpoint.

With recurrent layers or sliding windows, a request can start only from a checkpoint. One may be as
large as the KV of thousands of tokens, so they are saved only where later prompts are likely to
diverge from this one. Positions are counted in blocks here.
"""

import hashlib
from collections.abc import Collection, Sequence

from pxd.scheduler.blocks import BLOCK_TOKENS, BlockHash
from pxd.wire import ImageSpan, find_split_bidirectional_span

TAIL_TOKENS = 4
"""The next turn may differ in this many last tokens of a prompt. They open the assistant's message,
which templates render differently once they drop its reasoning. `llama-server` does the same."""

MIN_GAP = 4
"""A checkpoint within a prompt must be this many blocks after the one before."""

LONG_TURN = 32
"""The same gap, for a prompt that resumes: each checkpoint within it costs a pass."""


def hash_checkpoint_block(prefix_hash: BlockHash, index: int, num_blocks: int) -> BlockHash:
    """Hash block `index` of a checkpoint. `prefix_hash` is that of the KV block that ends there."""
    return hashlib.sha256(b"pxd state %d of %d " % (index, num_blocks) + prefix_hash).digest()


def find_system_prompt_end(tokens: Sequence[int], message_end_ids: Collection[int]) -> int:
    """Return the position at which the system prompt and tools end; 0 if they do not.

    `message_end_ids` are the token ids that close a message. Short messages at the beginning do not
    count: gpt-oss has one with the date there.
    """
    for index in range(MIN_GAP * BLOCK_TOKENS, len(tokens)):
        if tokens[index] in message_end_ids:
            return index // BLOCK_TOKENS
    return 0


def choose_save_positions(
    tokens: Sequence[int],
    message_end_ids: Collection[int],
    *,
    start: int,
    matched: int,
) -> list[int]:
    """Return the ascending positions to save at, while a prompt is computed from `start` on.

    They lie after its first message, before its last one, where it diverges from the `matched`
    blocks of earlier prompts, and just before its end.
    """
    end = (len(tokens) - TAIL_TOKENS) // BLOCK_TOKENS
    if end <= start:
        return []
    last_message = _find_last_message_start(tokens, message_end_ids, start)
    system_end = find_system_prompt_end(tokens, message_end_ids)
    candidates = {last_message, matched}
    if system_end <= last_message:  # Otherwise it is the last message, and ends near `end`.
        candidates.add(system_end)
    chosen = []
    previous = start
    for position in sorted(candidates):
        min_gap = LONG_TURN if start and 0 < system_end < position else MIN_GAP
        if previous + min_gap <= position < end:
            chosen.append(position)
            previous = position
    return [*chosen, end]


def _find_last_message_start(
    tokens: Sequence[int], message_end_ids: Collection[int], start: int
) -> int:
    """Return the position at which the second to last message ends; 0 if it is before `start`."""
    num_ends = 0
    for index in reversed(range(start * BLOCK_TOKENS, len(tokens))):
        if tokens[index] in message_end_ids:
            num_ends += 1
            if num_ends == 2:
                return index // BLOCK_TOKENS
    return 0


def move_out_of_images(
    positions: Sequence[int], images: Sequence[ImageSpan], start: int
) -> list[int]:
    """Move positions back out of images that a row cannot split. Keeps only those after `start`."""
    moved = []
    for position in positions:
        # Rounding down to a block may land in the image before, hence the loop.
        while span := find_split_bidirectional_span(images, position * BLOCK_TOKENS):
            position = span.start // BLOCK_TOKENS
        moved.append(position)
    return [position for position in dict.fromkeys(moved) if position > start]
