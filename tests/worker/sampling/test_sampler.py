"""The batched sampler on each tensor library, against the reference and the exact distribution."""

import math
from collections.abc import Sequence
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import ArrayLike

from pxd.executors.protocol import SampleResult, TokenWithLogprobs
from pxd.executors.step_errors import NotFinite
from pxd.request_options import MIN_LOGPROB, SamplingParams
from pxd.scheduler import sampling as reference
from pxd.scheduler.sampling import ConstraintError, SamplingState
from pxd.worker.sampling.array_ops import ArrayOps
from pxd.worker.sampling.host_sampling import try_sample_on_host
from pxd.worker.sampling.numpy_ops import NumpyOps
from pxd.worker.sampling.sampler import Sampler, gumbel_noise
from tests.scheduler.sampling_cases import VOCABULARY, Case, OnlySome, cases, long_cases, row


def sample(
    ops: ArrayOps, logits: ArrayLike, states: Sequence[SamplingState], positions: Sequence[int]
) -> list[SampleResult]:
    array = ops.asarray(np.array(logits, np.float32))
    return Sampler(ops, Path(), array.shape[1]).sample(array, states, positions, range(len(states)))


# Where a threshold lies within float32's rounding of a token, the two may differ.
@settings(deadline=None, derandomize=True)
@given(batch=st.lists(cases, min_size=1, max_size=6) | st.lists(long_cases, min_size=1, max_size=3))
def test_a_mixed_batch_equals_the_reference(ops: ArrayOps, batch: list[Case]) -> None:
    expected = [
        reference.sample(np.array(case.logits, np.float32), case.state, case.position)
        for case in batch
    ]
    logits, states = [case.logits for case in batch], [case.state for case in batch]
    assert sample(ops, logits, states, [case.position for case in batch]) == expected


@pytest.mark.parametrize(
    ("top_k", "top_p", "min_p"), [(20, 0.95, 0), (64, 1, 0), (40, 0.9, 0.05), (0, 0.8, 0)]
)
def test_try_sample_on_host_matches_reference_with_top_k_top_p_min_p(
    top_k: int, top_p: float, min_p: float
) -> None:
    vocab_size = 10_007
    state = SamplingState(SamplingParams(top_k=top_k, top_p=top_p, min_p=min_p), vocab_size)
    rng = np.random.default_rng(0)
    for position in range(40):
        logits = rng.normal(size=vocab_size).round(1).astype(np.float32)  # with ties
        logits[[*rng.integers(vocab_size, size=70), -1]] += 10
        if position % 4 == 0:
            logits[9:] = -np.inf  # as a grammar does
        assert try_sample_on_host(logits, state, position) == reference.sample(
            logits, state, position
        )
        [largest], _ = NumpyOps().topk(logits[None], 84)
        assert largest.tolist() == np.sort(logits)[::-1][:84].tolist()


@pytest.mark.parametrize("temperature", [0.01, 1.0, 5.0])
def test_try_sample_on_host_matches_reference_without_filters(temperature: float) -> None:
    logits = np.random.default_rng(0).normal(0, 2, 10_007).round(1).astype(np.float32)
    logits[::7] = -np.inf
    state = SamplingState(SamplingParams(temperature=temperature), len(logits))
    for position in range(100):
        expected = reference.sample(logits, state, position)
        assert try_sample_on_host(logits, state, position) == expected


def test_sampler_keeps_tokens_on_device_and_syncs_once_in_finish(ops: ArrayOps) -> None:
    mixed = [
        SamplingParams(temperature=0.6, top_k=20, top_p=0.8),
        SamplingParams(temperature=0),
        SamplingParams(temperature=1.5, min_p=0.01),
        SamplingParams(temperature=0, logit_bias=((7, 50.0),)),
        SamplingParams(top_k=40, top_p=0.5),
    ]
    logits = np.random.default_rng(0).normal(size=(5, 20_000)).astype(np.float32)
    states = [SamplingState(params, 20_000) for params in mixed]
    expected = [
        reference.sample(each, state, 3) for each, state in zip(logits, states, strict=True)
    ]
    spy = mock.Mock(wraps=ops, on_cpu=ops.on_cpu)
    sampler = Sampler(spy, Path(), 20_000)
    pending = sampler.start(ops.asarray(logits), states, [3] * 5, range(5))
    assert ops.to_numpy(sampler.device_tokens(pending))[0][:, 0].tolist() == expected
    assert spy.to_numpy.call_count == 0
    assert sampler.finish(pending) == expected
    assert spy.to_numpy.call_count == 1


def test_the_noise_equals_the_reference_for_a_large_vocabulary(ops: ArrayOps) -> None:
    keys = ops.asarray(np.array([[reference.noise_key(7, 3)]], np.int32))
    [noise] = ops.to_numpy(gumbel_noise(ops, ops.arange(248_320).reshape(1, -1), keys))
    # float32 is coarse only where the noise is so negative that the token does not win.
    np.testing.assert_allclose(
        np.maximum(noise[0], -1.5),
        np.maximum(reference.gumbel_noise(7, 3, 248_320), -1.5),
        atol=1e-5,
    )
    assert np.isfinite(noise).all()


PROBABILITIES = np.array([0.05, 0.3, 0.01, 0.4, 0.09, 0.15])


@pytest.mark.parametrize(
    ("params", "kept"),
    [
        (SamplingParams(), [0, 1, 2, 3, 4, 5]),
        (SamplingParams(temperature=2), [0, 1, 2, 3, 4, 5]),
        (SamplingParams(top_k=3), [1, 3, 5]),
        (SamplingParams(top_p=0.9), [1, 3, 4, 5]),
        (SamplingParams(top_p=0.5), [1, 3]),
        (SamplingParams(min_p=0.2), [1, 3, 4, 5]),
        # 0.7 of the 0.85 that top-k leaves is more than 80 %.
        (SamplingParams(top_k=3, top_p=0.8), [1, 3]),
        (SamplingParams(temperature=0.5, min_p=0.1, top_p=0.95), [1, 3, 5]),
    ],
)
def test_frequencies_follow_the_exact_distribution(
    ops: ArrayOps, params: SamplingParams, kept: list[int]
) -> None:
    count, expected = 4000, np.zeros(PROBABILITIES.size)
    expected[kept] = PROBABILITIES[kept] ** (1 / params.temperature)
    expected /= expected.sum()
    logits = np.tile(np.log(PROBABILITIES), (count, 1))
    tokens = sample(
        ops, logits, [SamplingState(params, expected.size)] * count, range(1, count + 1)
    )
    shares = np.bincount(np.array(tokens), minlength=expected.size) / count
    # Four standard deviations of a binomial share.
    assert np.all(np.abs(shares - expected) <= 4 * np.sqrt(expected * (1 - expected) / count))


@pytest.mark.parametrize("temperature", [0.0, 1.0])
@pytest.mark.parametrize("logits", [[0, 9, 0, 0], [99, 50, 99, 0], [0, -np.inf, 0, -np.inf]])
def test_grammar_mask_affects_only_its_own_batch_row(
    ops: ArrayOps, temperature: float, logits: list[float]
) -> None:
    def states() -> list[SamplingState]:
        params = SamplingParams(temperature=temperature, suppressed=(3,), min_length=9)
        return [SamplingState(params, 4), SamplingState(params, 4, None, OnlySome())]

    batched, alone = states(), states()
    for position in (5, 6):
        expected = [reference.sample(np.array(logits, float), each, position) for each in alone]
        assert sample(ops, [logits, logits], batched, [position] * 2) == expected


def test_a_failed_grammar_fails_only_its_own_request(ops: ArrayOps) -> None:
    class Failing(OnlySome):
        def allowed(self) -> np.ndarray:
            raise ConstraintError("no way on")

    greedy = SamplingParams(temperature=0)
    states = [SamplingState(greedy, 2, None, Failing()), SamplingState(greedy, 2)]
    failed, token = sample(ops, [[0, 1], [0, 1]], states, [1, 1])
    assert isinstance(failed, ConstraintError)
    assert token == 1


@pytest.mark.parametrize("bad", [[0, np.nan], [np.nan, 0], [0, np.inf], [-np.inf, -np.inf]])
def test_logits_that_are_not_finite_are_refused(ops: ArrayOps, bad: list[float]) -> None:
    with pytest.raises(NotFinite, match=r"\(1,\)"):
        sample(ops, [[0, -np.inf], bad], [SamplingState(SamplingParams(), 2)] * 2, [1, 1])


@settings(deadline=None)
@given(values=row, top=st.integers(0, 20))
def test_logprobs_are_those_of_the_raw_logits(ops: ArrayOps, values: list[float], top: int) -> None:
    params = SamplingParams(temperature=3, logit_bias=((2, 5.0),), logprobs=top)
    [result] = sample(ops, [values], [SamplingState(params, VOCABULARY)], [1])
    assert isinstance(result, TokenWithLogprobs)
    total = math.log(math.fsum(math.exp(value) for value in values))
    expected = [max(value - total, MIN_LOGPROB) for value in values]
    assert result.logprobs.token == pytest.approx(expected[result.token], abs=1e-5)
    order = sorted(range(VOCABULARY), key=lambda t: (-values[t], t))[:top]
    assert [token for token, _ in result.logprobs.top] == order
    found = [value for _, value in result.logprobs.top]
    assert found == pytest.approx([expected[token] for token in order], abs=1e-5)
    assert all(value <= 0 for value in found)
