"""The reference sampler against a naive definition, and the quality of its noise."""

import math
from collections import Counter

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pxd.request_options import SamplingParams
from pxd.scheduler.requests import build_sampling_history
from pxd.scheduler.sampling import SamplingState, gumbel_noise, sample
from tests.scheduler.sampling_cases import (
    VOCABULARY,
    Case,
    OnlySome,
    cases,
    long_cases,
    samplings,
    tokens,
)


def adjusted(case: Case) -> list[float]:
    """Suppress, add the bias, then the penalties one after the other."""
    sampling, scores = case.sampling, list(case.logits)
    if case.position < sampling.min_length:
        suppressed = [
            -math.inf if t in sampling.suppressed else score for t, score in enumerate(scores)
        ]
        scores = suppressed if max(suppressed) > -math.inf else scores
    for token, bias in sampling.logit_bias:
        if token < len(scores):
            scores[token] += bias
    counts, seen = Counter(case.answer), {*case.prompt, *case.answer}
    if sampling.penalty_window:
        counts = Counter((case.prompt + case.answer)[-sampling.penalty_window :])
        seen = set(counts)
    for token in range(len(scores)):
        if token in seen:
            factor = sampling.repetition_penalty
            scores[token] = scores[token] / factor if scores[token] > 0 else scores[token] * factor
        if counts[token]:
            scores[token] -= sampling.presence_penalty
        scores[token] -= sampling.frequency_penalty * counts[token]
    return scores


def naive(case: Case) -> int:
    """The definition: adjust, sort, keep what the filters leave, add the noise."""
    sampling, scores = case.sampling, adjusted(case)
    top = max(scores)
    if sampling.temperature == 0:
        return scores.index(top)
    weights = {
        token: math.exp((value - top) / sampling.temperature) for token, value in enumerate(scores)
    }
    size = len(scores)
    weights = {token: weight for token, weight in weights.items() if weight >= sampling.min_p}
    if 0 < sampling.top_k < size:
        kth = sorted(scores, reverse=True)[sampling.top_k - 1]
        weights = {token: weight for token, weight in weights.items() if scores[token] >= kth}
    order = sorted(weights, key=lambda t: (-scores[t], t))
    kept, before, total = [], 0.0, math.fsum(weights.values())
    for token in order:
        if sampling.top_p == 1 or not kept or before < sampling.top_p * total:
            kept.append(token)
        before += weights[token]
    noise = gumbel_noise(sampling.seed, case.position, size)
    return max(kept, key=lambda t: (scores[t] - top) / sampling.temperature + noise[t])


def sampled(case: Case) -> int:
    return sample(np.array(case.logits, np.float32), case.state, case.position)


@given(st.one_of(cases, long_cases))
def test_sample_matches_naive_implementation(case: Case) -> None:
    assert sampled(case) == naive(case)


@settings(deadline=None)
@given(samplings, st.lists(tokens, max_size=20), st.lists(st.integers(0, 16), max_size=20))
def test_a_state_that_was_updated_equals_one_rebuilt_from_the_history(
    sampling: SamplingParams, prompt: list[int], answer: list[int]
) -> None:
    """As after a preemption, or on another pipeline."""
    along = Case([0.0] * VOCABULARY, sampling, prompt, []).state
    for token in answer:
        along.append(token)
    later = Case([0.0] * VOCABULARY, sampling, prompt, answer).state
    assert dict(zip(along.counts.tokens, along.counts.counts, strict=True)) == dict(
        zip(later.counts.tokens, later.counts.counts, strict=True)
    )


@pytest.mark.parametrize("temperature", [0.0, 1.0])
def test_logit_bias_100_forces_token_and_minus_100_bans_it(temperature: float) -> None:
    """For logits as models have them."""
    logits = np.linspace(-20, 20, VOCABULARY).tolist()
    best = VOCABULARY - 1
    for position in range(50):
        for bias, allowed in ((100.0, {0}), (-100.0, set(range(best)))):
            token = 0 if bias > 0 else best
            sampling = SamplingParams(temperature=temperature, seed=1, logit_bias=((token, bias),))
            assert sampled(Case(logits, sampling, [0] * position, [])) in allowed


def test_build_sampling_history_keeps_only_tokens_that_penalties_need() -> None:
    assert (
        build_sampling_history(SamplingParams(temperature=0, logit_bias=((1, 5.0),)), [1, 2], 1)
        is None
    )
    found = build_sampling_history(SamplingParams(frequency_penalty=1), [900, 3, 7, 5, 7], 2)
    assert found is not None
    assert (found.prompt, found.output) == ((), (7, 5, 7))
    found = build_sampling_history(
        SamplingParams(repetition_penalty=1.1), [900, 3, 3, 1 << 30, 7], 4
    )
    assert found is not None
    assert (found.prompt, found.output) == ((900, 3, 3, 1 << 30), (7,))
    found = build_sampling_history(
        SamplingParams(presence_penalty=1, penalty_window=3), [900, 3, 4, 5, 7], 4
    )
    assert found is not None
    assert (found.prompt, found.output) == ((4, 5), (7,))


def test_the_noise_is_independent_and_gumbel_distributed() -> None:
    noise = np.array([gumbel_noise(seed, at, 2000) for seed in range(10) for at in range(20)])
    uniform = np.exp(-np.exp(-noise))
    # Kolmogorov-Smirnov at a significance level of 0.001.
    ordered = np.sort(uniform, axis=None)
    assert np.abs(ordered - np.linspace(0, 1, ordered.size)).max() < 1.95 / math.sqrt(ordered.size)
    # Neighbouring tokens, positions and seeds.
    for axis, distance in ((1, 1), (0, 1), (0, 20)):
        correlation = np.corrcoef(uniform.ravel(), np.roll(uniform, distance, axis).ravel())[0, 1]
        assert abs(correlation) < 4 / math.sqrt(uniform.size)


def test_gumbel_noise_matches_golden_values() -> None:
    """A request may continue on any node, so these values are part of the protocol."""
    assert gumbel_noise(0, 0, 2) == pytest.approx([1.22372203, -1.2682256])
    assert gumbel_noise(12345, 678, 2) == pytest.approx([-0.38626287, 2.14912799])


def test_a_tiny_temperature_takes_the_argmax() -> None:
    for temperature in (1e-300, 1e-9):
        setting = SamplingParams(temperature=temperature, seed=3)
        assert sampled(Case([-1e30, 3.0, 2.9999, -np.inf], setting, [], [])) == 1


def test_is_argmax_is_false_with_temperature_bias_or_active_suppression() -> None:
    silent = SamplingState(SamplingParams(temperature=0, suppressed=(1,), min_length=5), 3)
    assert silent.is_argmax(5)
    assert not silent.is_argmax(4)
    assert not SamplingState(SamplingParams(temperature=0, logit_bias=((1, 5.0),)), 3).is_argmax(5)
    assert not SamplingState(SamplingParams(temperature=1), 3).is_argmax(5)


@pytest.mark.slow
def test_sample_matches_naive_implementation_on_large_vocabulary() -> None:
    """Of peaked and of flat distributions."""
    generator = np.random.default_rng(5)
    logits = generator.normal(size=(7, 50_000)).astype(np.float32) * 3
    logits[4:] *= 0.1
    settings = [
        SamplingParams(temperature=0.8, top_p=0.95, seed=1),
        SamplingParams(temperature=1.5, top_k=50, seed=2),
        SamplingParams(temperature=1.0, top_p=0.5, top_k=1000, seed=3),
        SamplingParams(temperature=1.0, seed=4),
        SamplingParams(
            temperature=1.0, min_p=0.4, repetition_penalty=1.3, frequency_penalty=1, seed=5
        ),
        SamplingParams(temperature=1.0, top_p=0.99, seed=6),
        SamplingParams(temperature=1.0, top_k=40_000, top_p=0.9, min_p=0.1, seed=7),
    ]
    for length in range(5):
        prompt = generator.integers(0, 50_000, 3000).tolist()
        for row, setting in zip(logits.tolist(), settings, strict=True):
            case = Case(row, setting, prompt, prompt[:length])
            assert sampled(case) == naive(case)


@pytest.mark.parametrize("temperature", [0.0, 1.0])
@pytest.mark.parametrize(
    ("logits", "bias"),
    [
        ([0, 9, 0, 0], ()),
        ([99, 50, 99, 0], ()),
        ([99, 0, 0, 50], ((1, 100.0), (0, 100.0))),
        # The model thinks that all that is allowed is impossible.
        ([0, -np.inf, 0, -np.inf], ((1, 100.0),)),
    ],
)
def test_grammar_mask_overrides_logit_bias(
    temperature: float, logits: list[float], bias: tuple[tuple[int, float], ...]
) -> None:
    mask = OnlySome()
    state = SamplingState(SamplingParams(temperature=temperature, logit_bias=bias), 4, None, mask)
    assert not state.is_argmax(5)
    tokens = [sample(np.array(logits, np.float32), state, position) for position in (5, 6)]
    assert tokens == mask.tokens == [1, 3]


def test_min_length_does_not_suppress_eos_if_mask_allows_only_eos() -> None:
    mask = OnlySome()
    mask.add(1)
    state = SamplingState(
        SamplingParams(temperature=0, suppressed=(3,), min_length=9), 4, None, mask
    )
    assert sample(np.zeros(4, np.float32), state, 5) == 3
