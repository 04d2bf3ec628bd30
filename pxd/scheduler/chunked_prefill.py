"""Divides what is left of a step's budget among the prompts in prefill."""

import math
from collections.abc import Sequence as Items

from pxd.scheduler.batch import work_at
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.requests import Sequence
from pxd.wire import bidirectional_around


def prefill_chunks(
    prompts: Items[Sequence], work: float, tokens: int, max_chunk: int
) -> list[tuple[Sequence, int]]:
    """Return how many tokens of each prompt to run, within a budget of `work` and of `tokens`.

    There is always enough work for one block. The shortest prompts go first, but half of the budget
    is kept for the oldest, so that new ones never starve it.

    No chunk ends among image tokens that attend to each other. To finish them, one chunk may exceed
    the `work`, and if it is the first, also the `tokens`.
    """
    if not prompts:
        return []
    work = max(work, BLOCK_TOKENS * max(work_at(sequence.num_sent) for sequence in prompts))
    counts: dict[Sequence, int] = {}
    oldest = min(prompts, key=lambda sequence: sequence.admission_order)
    shortest_first = sorted(prompts, key=lambda sequence: sequence.prompt_left)
    # Each turn may take a share of the remaining budget. The oldest prompt gets two turns.
    turns = [(oldest, 0.5)] + [(sequence, 1.0) for sequence in shortest_first]
    for sequence, share in turns:
        num_planned = counts.get(sequence, 0)
        work_per_token = work_at(sequence.num_sent)
        num_wanted = min(sequence.max_chunk, max_chunk) - num_planned
        count = int(min(num_wanted, math.ceil(tokens * share), work * share / work_per_token))
        if count <= 0:
            continue
        start = sequence.num_sent + num_planned
        if image := bidirectional_around(sequence.images, start + count):
            # Run to the end of the image, or stop before it.
            image_fits = not counts or image.end - start <= tokens
            end = image.end if image.start <= start and image_fits else image.start
            count = end - start
        if count > 0:
            counts[sequence] = num_planned + count
            work -= count * work_per_token
            tokens -= count
    return list(counts.items())


def aligned(sequence: Sequence, count: int) -> int:
    """Round down a chunk that has a step to itself, unless it is the last. Kernels work in tiles,
    and llama.cpp in batches of 512: a few tokens more would cost another."""
    if sequence.images or count == sequence.max_chunk:
        return count
    for multiple in (512, BLOCK_TOKENS):
        if count >= multiple:
            count -= count % multiple
            break
    return without_short_rest(count, sequence.max_chunk)


def without_short_rest(count: int, total: int) -> int:
    """Shorten a chunk of `count` tokens if it would leave less than a block of `total`. On a CPU,
    llama.cpp's attention takes several times as long for each token of such a batch."""
    is_short = 0 < total - count < BLOCK_TOKENS and count >= 2 * BLOCK_TOKENS
    return count - BLOCK_TOKENS if is_short else count
