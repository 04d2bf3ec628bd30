"""Validation at load, on a runner that computes next to nothing."""

from contextlib import nullcontext
from functools import partial
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from pxd.executors.protocol import Mismatch
from pxd.worker.checks.cached_results import cache_trial_results, check_once, has_passed
from pxd.worker.checks.validate import TOLERANCE, Validator
from pxd.worker.runner import ForwardBatch, ForwardOutput, RunnerConfig
from pxd.worker.sampling.numpy_ops import NumpyOps

VOCABULARY = 8


def forward(batch: ForwardBatch, wrong: float, nudge: float, suppressed: float) -> ForwardOutput:
    """Logits are off by the share `nudge`, and by `wrong` in a later step of several tokens."""
    several = len(batch.positions) > 1 and batch.positions.all()
    logits = np.outer(1.0 + batch.positions, np.arange(VOCABULARY)) * (1 + nudge + wrong * several)
    logits[:, :-1] -= logits[:, :-1].mean(axis=1, keepdims=True)
    logits[:, -1] = suppressed
    return ForwardOutput(logits.astype(np.float32))


@pytest.mark.parametrize("check", [Validator.check_draft_tokens, Validator.check_batched_decoding])
@pytest.mark.parametrize(
    ("wrong", "rounding", "suppressed", "passes"),
    [
        (0.02, 0, 0, True),
        (0.02, 0, -np.inf, True),
        (0.3, 0, -np.inf, False),
        (0.1, 0.1, 0, True),  # The model amplifies rounding,
        (0.2, 0.9, 0, False),  # which excuses only so much.
        (0, 0, np.nan, False),
    ],
)
def test_validator_tolerance_grows_with_model_rounding_up_to_a_cap(
    check: Any, wrong: float, rounding: float, suppressed: float, passes: bool
) -> None:
    runner = Mock(config=RunnerConfig(True, True, VOCABULARY, 0), ops=NumpyOps())
    runner.kv_cache.block_table.return_value = ()
    runner.forward = partial(forward, wrong=wrong, nudge=0, suppressed=suppressed)
    with nullcontext() if passes else pytest.raises(Mismatch):
        check(Validator(runner, TOLERANCE), partial(runner.forward, nudge=rounding))


@pytest.mark.parametrize(("error", "runs"), [(None, 1), (Mismatch("no"), 1), (MemoryError(), 2)])
def test_check_once_caches_pass_and_mismatch_but_not_memory_error(
    error: Exception | None, runs: int
) -> None:
    check, outcomes = Mock(side_effect=error), dict[str, bytes]()
    for _ in range(2):
        with cache_trial_results(outcomes) as outcomes:
            with pytest.raises(type(error)) if error else nullcontext():
                check_once("batches", check)
            assert has_passed("batches") == (error is None)
    assert check.call_count == runs
