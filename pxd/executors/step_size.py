"""Finds out how large a step may be, so that it stays within the stage's working memory.

One half of that memory is for what grows with a step's tokens: activations and frames, or later
logits. The other half is scratch space for what could grow without bounds: attention over long
contexts, and sampling. Both work in pieces that fit into it.
"""

import logging
import time
from collections.abc import Callable
from functools import partial

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.engine.scheduler_config import MAX_STEP_TOKENS
from pxd.executors.findings import once
from pxd.executors.protocol import StepRejected
from pxd.executors.runner import ModelRunner
from pxd.wire import MAX_DRAFT_TOKENS

log = logging.getLogger("pxd.executors")

FIRST_TRIAL, GROWTH = 16, 4
"""The tokens of the first trial step, and by what factor the next one is longer."""
CPU_TRIAL_S = 0.05
"""No longer trial follows one that took a CPU so long: its steps are limited by time anyway."""
FRAME_COPIES = 8
"""How many copies of a step's hidden states the daemon and the executor may hold."""
UNMEASURED_COPIES = 64
"""As many hidden states as a token is taken to need where memory cannot be measured."""
LOGIT_BYTES = 10
"""A logit in float32, its copy, and the same in the model's dtype."""


def max_step_tokens(runner: ModelRunner, budget: int, prefill: Callable[[int], None]) -> int:
    """How many tokens fit into `budget` bytes. `prefill` runs a prompt of so many tokens.

    A trial's whole peak is charged to its tokens, so a longer one gives a closer bound.
    """
    if runner.config.step_tokens:
        return runner.config.step_tokens
    hidden_bytes, tokens = runner.config.hidden_bytes, FIRST_TRIAL
    capacity = min(runner.kv_cache.spec.capabilities.kv_tokens, runner.config.max_model_len)
    if capacity < tokens:
        return BLOCK_TOKENS

    def trial(count: int) -> tuple[int, float]:
        began = time.monotonic()
        return runner.ops.peak_bytes(partial(prefill, count)), time.monotonic() - began

    while True:
        try:
            peak, seconds = once(f"{tokens} tokens", tuple[int, float], partial(trial, tokens))
        except StepRejected as error:
            if error.code != "out-of-memory":
                raise
            # Other programs may free some, and the head makes steps smaller if they do not.
            return max(BLOCK_TOKENS, tokens // GROWTH)
        slow = runner.ops.on_cpu and seconds > CPU_TRIAL_S
        each = peak // tokens or UNMEASURED_COPIES * hidden_bytes
        fitting = budget // (each + FRAME_COPIES * hidden_bytes)
        longer = min(GROWTH * tokens, max(fitting, BLOCK_TOKENS), capacity)
        if slow or fitting >= MAX_STEP_TOKENS or longer < 2 * tokens:
            break
        tokens = longer
    if peak > 2 * budget:
        log.warning("a step of %d tokens takes %d MiB, more than was planned", tokens, peak >> 20)
    return min(max(fitting // BLOCK_TOKENS, 1) * BLOCK_TOKENS, MAX_STEP_TOKENS)


def max_step_samples(vocab_size: int, budget: int) -> int:
    """How many rows of logits fit into `budget` bytes; at least a request's with all its draft
    tokens, and one more."""
    return max(budget // (LOGIT_BYTES * vocab_size), MAX_DRAFT_TOKENS + 2)
