"""Checks that restored state gives the same answer as computed state, on any engine."""

import random
from collections.abc import Sequence
from typing import Any
from unittest.mock import patch

import numpy as np

from pxd.bounds import MAX_CONTEXT
from pxd.scheduler import checkpoint_manager, chunked_prefill
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.state_checkpoints import TAIL_TOKENS
from tests.backends.scheduled import ScheduledPipeline

PARTIAL_TOKENS = 5
ANSWER_TOKENS = 4


# Otherwise a prompt that exceeds a large window would be saved at the end of a block.
@patch.object(checkpoint_manager, "LONG_TURN", MAX_CONTEXT)
# A short first chunk would put the partial block into a full tile, whose kernel rounds differently.
@patch.object(chunked_prefill, "MAX_LEAD_WORK", 0)
def check_restores(
    pipeline: ScheduledPipeline,
    num_blocks: int = 3,
    prefix: Sequence[int] = (),
    tolerance: float = 0.0,
    **request: Any,
) -> list:
    """Compare a computed answer with hits in memory and on disk, by default bit for bit.

    The hits end within a block. All compute the same chunks after that, so rounding explains no
    difference. The `num_blocks` full blocks begin with `prefix`, and must exceed the model's
    windows and what its indexer picks.
    Return the answer's top log probabilities.
    """
    num_cached = num_blocks * BLOCK_TOKENS + PARTIAL_TOKENS
    dice = random.Random(0)
    # Without state, a hit leaves only the last token.
    tail = dice.choices(range(2, 100), k=TAIL_TOKENS if pipeline.state_blocks else 1)
    prompt = [*prefix, *dice.choices(range(2, 100), k=num_cached - len(prefix)), *tail]
    other = dice.choices(range(2, 100), k=num_cached) + tail

    def ask(tokens: list[int], source: str) -> list:
        pipeline.steps.clear()
        [output] = pipeline.run([tokens], ANSWER_TOKENS, **(request if tokens is prompt else {}))
        starts = [row.position for step in pipeline.steps for row in step.rows]
        on_disk = num_cached if pipeline.state_blocks else num_cached - PARTIAL_TOKENS
        expected = {"nowhere": 0, "memory": num_cached, "disk": on_disk}
        assert starts[0] == expected[source], f"no hit from {source}"
        assert num_cached in starts, f"other chunks: {starts}"
        assert any(step.load for step in pipeline.steps) == (source == "disk"), f"not from {source}"
        return output.top

    def is_same(answer: list) -> bool:
        return np.allclose(answer, computed, rtol=0, atol=tolerance)

    pipeline.start(prefill_chunk=BLOCK_TOKENS, samples_with_prefill=False)
    computed = ask(prompt, "nowhere")
    assert is_same(ask(prompt, "memory")), "a cache hit changes the answer"
    assert not is_same(ask(other, "nowhere")), "the answer does not depend on the cached part"
    assert is_same(ask(prompt, "memory")), "a hit after another prompt changes the answer"
    pipeline.start(prefill_chunk=BLOCK_TOKENS, samples_with_prefill=False)
    ask(other, "disk")  # This overwrites what the last session has left in the engine's buffers.
    pipeline.start(prefill_chunk=BLOCK_TOKENS, samples_with_prefill=False)
    assert is_same(ask(prompt, "disk")), "a restore from disk changes the answer"
    return computed
