"""Profiles how large a step may be within the stage's working memory, like vLLM's profile run.

Half of the working memory is for what grows with a step's tokens: activations, network buffers and
logits. The other half is scratch space for attention and sampling, which work in pieces that fit.
`Layout.attention_bytes` adds to the first half, for as long as the plan grants it.

The bytes per token come from the peak memory of trial prefills of growing length.
"""

import logging
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from pxd.executors.protocol import StepRejected
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.scheduler_config import MAX_STEP_TOKENS
from pxd.wire import MAX_DRAFT_TOKENS
from pxd.worker.checks.cached_results import run_once
from pxd.worker.runner import ModelRunner

log = logging.getLogger(__name__)

FIRST_TRIAL_TOKENS = 16
"""The tokens of the first trial step."""
TRIAL_GROWTH = 4
"""Each trial is up to this many times as long as the one before."""
CPU_TRIAL_S = 0.05
"""On a CPU, trials stop once one takes this long: there, time limits the steps anyway."""
FRAME_COPIES = 8
"""How many copies of a step's hidden states the daemon and the executor may hold."""
UNMEASURED_COPIES = 64
"""Where memory cannot be measured, a token is assumed to need this many hidden states."""
LOGIT_BYTES = 10
"""A logit in float32, its copy, and the same in the model's dtype."""


class StepProfile(NamedTuple):
    """What a stage's trial steps have shown."""

    limit: int  # the max tokens of a step, whatever the budget
    token_bytes: tuple[tuple[int, int], ...] = ()  # each trial's tokens, and the bytes for one

    def max_tokens(self, budget: int) -> int:
        """Return how many tokens of a step fit in `budget` bytes: whole blocks, at least one.

        A trial's whole peak is charged to its tokens, so the longest that fits is the best bound.
        """
        if not self.token_bytes:
            return self.limit
        fitting = [budget // each for count, each in self.token_bytes if count * each <= budget]
        exceeding = [budget // each for count, each in self.token_bytes if count * each > budget]
        tokens = min([self.limit, *fitting[-1:], *exceeding])
        return max(tokens // BLOCK_TOKENS, 1) * BLOCK_TOKENS


def profile_steps(runner: ModelRunner, budget: int, prefill: Callable[[int], None]) -> StepProfile:
    """Measure steps of up to about `budget` bytes. `prefill(n)` runs n tokens."""
    if runner.config.step_tokens:
        return StepProfile(runner.config.step_tokens)
    hidden_bytes = runner.config.hidden_bytes
    tokens = FIRST_TRIAL_TOKENS
    capacity = min(runner.kv_cache.spec.capabilities.kv_tokens, runner.config.max_model_len)
    if capacity < tokens:
        return StepProfile(BLOCK_TOKENS)

    def trial(count: int) -> tuple[int, float]:
        began = time.monotonic()
        peak_bytes = runner.ops.peak_bytes(partial(prefill, count))
        return peak_bytes, time.monotonic() - began

    trials: list[tuple[int, int]] = []
    while True:
        try:
            peak_bytes, seconds = run_once(
                f"{tokens} tokens", tuple[int, float], partial(trial, tokens)
            )
        except StepRejected as error:
            if error.code != "out-of-memory":
                raise
            # Other programs may free memory, and the head makes steps smaller if they do not.
            return StepProfile(max(BLOCK_TOKENS, tokens // TRIAL_GROWTH), tuple(trials))
        is_slow = runner.ops.on_cpu and seconds > CPU_TRIAL_S
        # A peak of 0 means that the backend cannot measure it.
        token_bytes = peak_bytes // tokens or UNMEASURED_COPIES * hidden_bytes
        token_bytes += FRAME_COPIES * hidden_bytes
        trials.append((tokens, token_bytes))
        max_tokens = budget // token_bytes
        next_tokens = min(TRIAL_GROWTH * tokens, max(max_tokens, BLOCK_TOKENS), capacity)
        # Another trial is worthwhile only if it can be at least twice as long.
        if is_slow or max_tokens >= MAX_STEP_TOKENS or next_tokens < 2 * tokens:
            break
        tokens = next_tokens
    # `budget` is half of the working memory, so this trial has exceeded all of it.
    if peak_bytes > 2 * budget:
        log.warning(
            "a step of %d tokens takes %d MiB, more than was planned", tokens, peak_bytes >> 20
        )
    return StepProfile(MAX_STEP_TOKENS, tuple(trials))


def max_step_samples(vocab_size: int, budget: int) -> int:
    """Return how many rows of logits fit in `budget` bytes.

    The minimum covers one decode with all its draft tokens, and one more row.
    """
    return max(budget // (LOGIT_BYTES * vocab_size), MAX_DRAFT_TOKENS + 2)
