"""Divides what is left of a step's budget among the prompts in prefill.

A long prompt is prefilled in chunks, one per step, so that it does not stall other requests. A step
has two budgets:
- Tokens limit its memory.
- Work limits its time. A prompt's first token costs one unit of work, and later tokens cost more
  (`token_work_at`), since they attend to more context.
"""

import math
from collections.abc import Sequence as Items

from pxd.scheduler.batch import token_work_at
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.requests import Sequence
from pxd.wire import find_split_bidirectional_span

OLDEST_SHARE = 0.5
"""The share of both budgets that the oldest prompt may take before any other."""
LLAMA_CPP_BATCH_TOKENS = 512


def plan_prefill_chunks(
    prompts: Items[Sequence], work_left: float, tokens_left: int, max_per_prompt: int
) -> list[tuple[Sequence, int]]:
    """Return (prompt, number of tokens) for each prompt that gets a chunk in this step.

    The shortest prompts go first, but the oldest gets its share before them, so that new prompts
    never starve it. No prompt gets more than `max_per_prompt` tokens.

    Bidirectional images are the exception to all limits. Their tokens attend to each other, so no
    chunk may end among them. To finish such an image, a chunk may exceed `work_left` and
    `max_per_prompt`. The step's first chunk may also exceed `tokens_left`.
    """
    if not prompts:
        return []
    # Always allow one block of any prompt, so that prefill makes progress.
    work_left = max(
        work_left, BLOCK_TOKENS * max(token_work_at(sequence.num_sent) for sequence in prompts)
    )
    chunk_sizes: dict[Sequence, int] = {}
    oldest = min(prompts, key=lambda sequence: sequence.admission_order)
    shortest_first = sorted(prompts, key=lambda sequence: sequence.num_prompt_left)
    # Each turn may take a share of the remaining budget. The oldest prompt gets two turns.
    turns = [(oldest, OLDEST_SHARE)] + [(sequence, 1.0) for sequence in shortest_first]
    for sequence, share in turns:
        num_planned = chunk_sizes.get(sequence, 0)
        work_per_token = token_work_at(sequence.num_sent)
        num_wanted = min(sequence.max_chunk_size, max_per_prompt) - num_planned
        max_by_tokens = math.ceil(tokens_left * share)
        max_by_work = work_left * share / work_per_token
        count = int(min(num_wanted, max_by_tokens, max_by_work))
        if count <= 0:
            continue
        start = sequence.num_sent + num_planned
        if image := find_split_bidirectional_span(sequence.images, start + count):
            # The chunk would end inside this image. Either finish the image, or stop before it.
            is_first_chunk = not chunk_sizes
            has_reached_image = image.start <= start
            image_fits = is_first_chunk or image.end - start <= tokens_left
            end = image.end if has_reached_image and image_fits else image.start
            count = end - start  # not positive if the prompt has to wait for a later step
        if count > 0:
            chunk_sizes[sequence] = num_planned + count
            work_left -= count * work_per_token
            tokens_left -= count
    return list(chunk_sizes.items())


def align_chunk(sequence: Sequence, count: int) -> int:
    """Round down a chunk of `count` tokens that has a step to itself, and return its new size.

    Kernels work in tiles, and llama.cpp in batches. A few tokens beyond a multiple of their size
    would cost a whole extra tile or batch.
    """
    # Rounding could end the chunk inside an image, or split a remainder that fits in one step.
    if sequence.images or count == sequence.max_chunk_size:
        return count
    for multiple in (LLAMA_CPP_BATCH_TOKENS, BLOCK_TOKENS):
        if count >= multiple:
            count -= count % multiple
            break
    return avoid_short_tail(count, sequence.max_chunk_size)


def avoid_short_tail(count: int, total: int) -> int:
    """Return the size for a chunk of up to `count` of the `total` remaining tokens.

    If less than a block would remain, the chunk leaves one more block to the next chunk. On a CPU,
    llama.cpp's attention takes several times as long per token in so small a batch.
    """
    is_rest_short = 0 < total - count < BLOCK_TOKENS
    can_spare_block = count >= 2 * BLOCK_TOKENS
    return count - BLOCK_TOKENS if is_rest_short and can_spare_block else count
