"""What is tried out with a loaded stage, on one that computes next to nothing."""

from types import SimpleNamespace
from typing import Any, cast

import mlx.core as mx
import pytest

from pxd.executors.mlx.batching_trial import supports_speculation
from pxd.executors.mlx.stage import MlxStage

VOCABULARY = 8


class Counting:
    """Tells tokens by their number. `wrong` is added where one pass has several positions."""

    first = True
    vocab_size = VOCABULARY

    def __init__(self, suppressed: float, wrong: float) -> None:
        self.suppressed, self.wrong = suppressed, wrong

    def make_caches(self) -> list[Any]:
        return []

    def forward(self, inputs: mx.array, caches: list[Any]) -> mx.array:
        logits = inputs[..., None] * mx.arange(float(VOCABULARY))
        if inputs.shape[1] > 1:
            logits = logits + self.wrong
        return mx.where(mx.arange(VOCABULARY) == 3, self.suppressed, logits)


@pytest.mark.parametrize("suppressed", [0.0, -mx.inf])
@pytest.mark.parametrize(("wrong", "expected"), [(0.0, True), (1.0, False)])
def test_the_speculation_trial_also_works_with_suppressed_tokens(
    suppressed: float, wrong: float, expected: bool
) -> None:
    stage = cast(MlxStage, Counting(suppressed, wrong))
    assert supports_speculation(stage, mx.float32) == expected


def test_broken_weights_say_nothing_about_speculation() -> None:
    assert supports_speculation(cast(MlxStage, Counting(mx.nan, 1.0)), mx.float32)


class Amplifying(Counting):
    """Its logits move by a tenth for the last bit of its cache."""

    def make_caches(self) -> list[Any]:
        return [SimpleNamespace(state=(mx.ones(VOCABULARY, mx.bfloat16), 0))]

    def forward(self, inputs: mx.array, caches: list[Any]) -> mx.array:
        logits = 1 + 12.8 * (caches[0].state[0].astype(mx.float32) - 1)
        return mx.tile(logits, (*inputs.shape, 1)) + self.wrong * (inputs.shape[1] > 1)


@pytest.mark.parametrize(("wrong", "expected"), [(0.1, True), (0.2, False)])
def test_a_difference_is_judged_by_the_models_own_rounding(wrong: float, expected: bool) -> None:
    assert supports_speculation(cast(MlxStage, Amplifying(0, wrong)), mx.bfloat16) == expected
