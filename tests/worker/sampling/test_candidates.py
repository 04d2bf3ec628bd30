"""Sampling from a row's likeliest tokens gives the reference's token, or no token."""

import copy
import random
from itertools import count
from pathlib import Path

import numpy as np
import pytest

from pxd.executors.step_errors import NotFinite
from pxd.request_options import History, SamplingParams
from pxd.scheduler import sampling as reference
from pxd.scheduler.sampling import SamplingState
from pxd.worker.sampling.candidates import (
    NUM_CANDIDATES,
    CandidateChooser,
    Candidates,
    DeviceLogits,
)
from pxd.worker.sampling.lucky_tokens import find_lucky_tokens, limit_noise_bits
from pxd.worker.sampling.numpy_ops import NumpyOps
from pxd.worker.sampling.sampler import Sampler

VOCAB_SIZE = 3000


class FixedMask:
    def __init__(self, tokens):
        self._allowed = np.isin(np.arange(VOCAB_SIZE), tokens)

    def allowed(self):
        return self._allowed

    def add(self, token):
        pass


def find_candidates(logits):
    """Do as a card does: no order, and any of the ties for the last place."""
    rng = np.random.default_rng(0)
    order = np.lexsort((rng.random(logits.shape), -logits), axis=1)
    tokens = rng.permuted(order[:, :NUM_CANDIDATES], axis=1).astype(np.int32)
    with np.errstate(invalid="ignore"):
        totals = np.exp(logits - logits.max(axis=1, keepdims=True)).sum(axis=1)
    return Candidates(tokens, np.take_along_axis(logits, tokens, axis=1), totals)


def on_device(logits, read=None):
    def read_rows(rows):
        if read is not None:
            read.extend(rows)
        return logits[list(rows)]

    return DeviceLogits(find_candidates(logits), read_rows)


def zipf_logits(rng, exponent):
    """A language model's probabilities fall like a power of their rank."""
    logits = -exponent * np.log(np.arange(1, VOCAB_SIZE + 1)) + rng.normal(3, 0.3, VOCAB_SIZE)
    return rng.permutation(logits).astype(np.float32)


def random_row(seed):
    choose = random.Random(seed).choice
    rng = np.random.default_rng(seed)
    logits = zipf_logits(rng, choose([0.1, 0.8, 1.5, 3]))
    # Eighths are exact in binary, so no rounding decides a tie that a penalty makes.
    logits = choose([logits, (logits * 8).round() / 8, logits.round()])
    logits[choose([VOCAB_SIZE] * 8 + [5, 200]) :] = -np.inf
    likely = np.argsort(-logits)[:300].tolist()

    def some(count):
        return tuple(choose(likely[: choose([3, 30, 300])]) for _ in range(count))

    params = SamplingParams(
        seed=seed,
        temperature=choose([0, 0.3, 0.7, 1, 1, 1.6]),
        top_k=choose([0, 0, 0, 1, 20, 127, 128, 500, VOCAB_SIZE + 1]),
        top_p=choose([1, 1, 0.95, 0.8, 0.3, 1e-9]),
        min_p=choose([0, 0, 0, 0.05, 1e-4, 1]),
        presence_penalty=choose([0] * 6 + [1.5, -2]),
        frequency_penalty=choose([0] * 8 + [0.5, -0.5]),
        repetition_penalty=choose([1] * 8 + [1.25, 0.5]),
        logit_bias=tuple((token, choose([-100, -1, 4])) for token in some(choose([0, 0, 0, 2]))),
        suppressed=some(choose([0, 0, 0, 3])),
        min_length=choose([0, 100]),
    )
    mask = choose([None] * 6 + [FixedMask(some(40))])
    history = History(prompt=some(20), output=some(choose([0, 5, 400])))
    return logits, SamplingState(params, VOCAB_SIZE, history, mask)


def random_batch(seed, size):
    logits, states = zip(*(random_row(100 * seed + row) for row in range(size)), strict=True)
    expected = [
        reference.sample(row, copy.deepcopy(state), 7)
        for row, state in zip(logits, states, strict=True)
    ]
    return np.stack(logits), states, expected


@pytest.mark.parametrize("size", [1, 2, 25])
def test_decided_tokens_equal_the_reference(size):
    num_decided = 0
    for seed in range(750 // size):
        logits, states, expected = random_batch(seed, size)
        chosen = CandidateChooser(states, [7] * size).choose(find_candidates(logits))
        assert all(token in (None, right) for token, right in zip(chosen, expected, strict=True))
        num_decided += size - chosen.count(None)
    assert num_decided > 250


def test_rows_on_the_host_get_the_reference_tokens():
    sampler = Sampler(NumpyOps(), Path(), VOCAB_SIZE)
    for seed in range(1500):
        logits, states, expected = random_batch(seed, 1)
        assert sampler.sample(logits, states, [7], [1]) == expected


def test_tokens_that_a_model_bans_with_the_lowest_float_do_not_drown_the_others():
    logits = zipf_logits(np.random.default_rng(0), 0.5)[None]
    logits[0, 100:] = np.finfo(np.float32).min
    sampler = Sampler(NumpyOps(), Path(), VOCAB_SIZE)
    for seed in range(10):
        state = SamplingState(SamplingParams(seed=seed), VOCAB_SIZE, None, FixedMask(range(140)))
        assert sampler.sample(logits, [state], [7], [1]) == [reference.sample(logits[0], state, 7)]


def test_each_library_narrows_a_large_batch_to_the_reference_tokens(ops):
    for seed in range(2):
        logits, states, expected = random_batch(seed, 99)
        sampler = Sampler(ops, Path(), VOCAB_SIZE)
        sampler._max_batch_rows = 4
        assert sampler.sample(ops.asarray(logits), states, [7] * 99, range(99)) == expected


@pytest.mark.parametrize(
    "params",
    [
        pytest.param(SamplingParams(temperature=0), id="greedy"),
        pytest.param(SamplingParams(temperature=0.7, top_k=20, top_p=0.8), id="top-k"),
        pytest.param(SamplingParams(top_p=0.95), id="top-p"),
        pytest.param(SamplingParams(temperature=0.6, top_p=0.95), id="cool-top-p"),
        pytest.param(SamplingParams(temperature=1.2, min_p=0.05), id="min-p"),
        pytest.param(SamplingParams(top_k=20, top_p=0.95, presence_penalty=1.5), id="penalty"),
        pytest.param(SamplingParams(top_p=0.9, presence_penalty=1.5), id="top-p-penalty"),
        pytest.param(SamplingParams(temperature=0.4), id="no-filter"),
    ],
)
def test_usual_settings_read_hardly_any_logits_even_beside_a_bias(params):
    rng = np.random.default_rng(0)
    logits = np.stack([zipf_logits(rng, 2) for _ in range(41)])
    states = [SamplingState(params, VOCAB_SIZE) for _ in range(40)]
    states.append(SamplingState(SamplingParams(logit_bias=((5, 9),)), VOCAB_SIZE))
    mirrors = copy.deepcopy(states)
    sampler = Sampler(NumpyOps(), Path(), VOCAB_SIZE)
    read = []
    for step in range(4):
        positions = range(100 * step, 100 * step + 41)
        results = sampler.sample(on_device(logits, read), states, positions, range(41))
        assert results[:40] == list(map(reference.sample, logits, mirrors, positions))[:40]
    assert read.count(40) == 4
    assert len(read) <= 4 + 4


@pytest.mark.parametrize("vocab_size", [VOCAB_SIZE, 250_000])
def test_lucky_tokens_include_all_with_that_much_noise(vocab_size):
    num_found = 0
    for position in range(1_500_000 // vocab_size * 2):
        noise = reference.gumbel_noise(3, position, vocab_size)
        bits = reference.noise_bits(3, position, vocab_size)
        lucky = find_lucky_tokens(reference.noise_key(3, position), 13.2, vocab_size)
        assert sorted(lucky) == np.flatnonzero(bits <= limit_noise_bits(13.2)).tolist()
        assert set(np.flatnonzero(noise >= 13.2)) <= set(lucky)
        num_found += len(lucky)
    assert num_found


def test_a_token_outside_the_candidates_can_win_by_its_noise():
    vocab_size = 100_000
    position = next(n for n in count() if reference.gumbel_noise(0, n, vocab_size).max() > 15)
    noise = reference.gumbel_noise(0, position, vocab_size)
    logits = np.full((1, vocab_size), -0.01, np.float32)
    unluckiest = noise.argsort()[:NUM_CANDIDATES]
    logits[0, unluckiest] = 0
    for lead, winner in ((14, noise.argmax()), (30, unluckiest[0])):
        logits[0, unluckiest[0]] = lead - noise.min()
        state = SamplingState(SamplingParams(seed=0), vocab_size)
        read = []
        sampler = Sampler(NumpyOps(), Path(), vocab_size)
        assert sampler.sample(on_device(logits, read), [state], [position], [1]) == [winner]
        assert bool(read) == (lead == 14)


def test_logprobs_from_candidates_equal_those_from_all_logits():
    rng = np.random.default_rng(0)
    logits = np.stack([zipf_logits(rng, 2).round(row % 3) for row in range(12)])
    logits[0, 3:] = -np.inf  # Its likeliest tokens tie with others.
    params = [SamplingParams(top_k=5, seed=row, logprobs=(20, 0, 3)[row % 3]) for row in range(12)]
    states = [SamplingState(each, VOCAB_SIZE) for each in params]
    read = []
    results = Sampler(NumpyOps(), Path(), VOCAB_SIZE).sample(
        on_device(logits, read), states, [1] * 12, range(12)
    )
    assert read == [0]
    for row, state, (token, logprobs) in list(zip(logits, states, results, strict=True))[1:]:
        expected = row - np.logaddexp.reduce(row.astype(np.float64))
        likeliest = np.argsort(-row, kind="stable")[: state.params.logprobs]
        assert token == reference.sample(row, state, 1)
        assert logprobs.token == pytest.approx(expected[token], abs=1e-5)
        assert [top for top, _ in logprobs.top] == likeliest.tolist()
        assert [value for _, value in logprobs.top] == pytest.approx(expected[likeliest], abs=1e-5)


def test_a_devices_rounding_gives_no_positive_logprob():
    candidates = Candidates(np.array([[4, 5]]), np.array([[50.0, 0]]), np.array([0.9999999]))
    assert candidates.compute_logprobs(0, 4, 0).token == 0


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_a_broken_logit_outside_the_candidates_fails_only_its_request(value):
    logits = np.stack([zipf_logits(np.random.default_rng(row), 2) for row in range(3)])
    logits[1, logits[1].argmin()] = value
    states = [SamplingState(SamplingParams(top_k=20), VOCAB_SIZE) for _ in range(3)]
    with pytest.raises(NotFinite) as error:
        Sampler(NumpyOps(), Path(), VOCAB_SIZE).sample(
            on_device(logits), states, [1] * 3, [7, 8, 9]
        )
    assert error.value.request_ids == (8,)


@pytest.mark.parametrize(("penalty", "seen_logit"), [(1.05, 15.75), (1.1, 16.5)])
def test_a_penalty_that_leads_to_a_tie_gives_the_token_that_all_logits_give(penalty, seen_logit):
    logits = -np.arange(1000, dtype=np.float32)[None]
    logits[0, [3, 7]] = seen_logit, 15.0
    params = SamplingParams(temperature=0, repetition_penalty=penalty)
    state = SamplingState(params, 1000, History(prompt=(3,)))
    penalised = logits[0, 3] / np.float32(penalty)
    [token] = CandidateChooser([state], [0]).choose(find_candidates(logits))
    assert token == (3 if penalised >= 15 else 7)
