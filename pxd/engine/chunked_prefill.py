"""Divides what is left of a step's budget among the prompts in prefill."""

import math
from collections.abc import Sequence as Items

from pxd.engine.batch import work_at
from pxd.engine.blocks import BLOCK_TOKENS
from pxd.engine.requests import Sequence
from pxd.wire import bidirectional_around


def prefill_chunks(
    prompts: Items[Sequence], work: float, tokens: int, max_chunk: int
) -> list[tuple[Sequence, int]]:
    """How many tokens of each prompt to run, within a budget of `work` and of `tokens`.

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
    shortest = sorted(prompts, key=lambda sequence: sequence.prompt_left)
    for sequence, share in ((oldest, 0.5), *((each, 1.0) for each in shortest)):
        before, per_token = counts.get(sequence, 0), work_at(sequence.num_sent)
        wanted = min(sequence.max_chunk, max_chunk) - before
        count = int(min(wanted, math.ceil(tokens * share), work * share / per_token))
        start = sequence.num_sent + before
        if count > 0 and (span := bidirectional_around(sequence.images, start + count)):
            finishes = span.start <= start and (not counts or span.end - start <= tokens)
            count = (span.end if finishes else span.start) - start
        if count > 0:
            counts[sequence] = before + count
            work, tokens = work - count * per_token, tokens - count
    return list(counts.items())


def aligned(sequence: Sequence, count: int) -> int:
    """Round down a chunk that has a step to itself, unless it is the last. Kernels work in tiles,
    and llama.cpp in batches of 512: a few tokens more would cost another."""
    if sequence.images or count == sequence.max_chunk:
        return count
    count = next((count - count % size for size in (512, BLOCK_TOKENS) if count >= size), count)
    return without_short_rest(count, sequence.max_chunk)


def without_short_rest(count: int, total: int) -> int:
    """Shorten a chunk of `count` tokens if it would leave less than a block of `total`. On a CPU,
    llama.cpp's attention takes several times as long for each token of such a batch."""
    is_short = 0 < total - count < BLOCK_TOKENS and count >= 2 * BLOCK_TOKENS
    return count - BLOCK_TOKENS if is_short else count
