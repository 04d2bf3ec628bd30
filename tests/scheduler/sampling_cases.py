"""Generates logits and sampling parameters on which samplers are compared."""

import math
from typing import NamedTuple

import numpy as np
from hypothesis import strategies as st

from pxd.request_options import SamplingParams
from pxd.scheduler.requests import build_sampling_history
from pxd.scheduler.sampling import SamplingState

VOCABULARY = 17
# Some lie beyond the vocabulary.
tokens = st.integers(0, VOCABULARY + 2)
samplings = st.builds(
    SamplingParams,
    temperature=st.one_of(st.just(0.0), st.floats(0.05, 5.0)),
    top_p=st.one_of(st.just(1.0), st.floats(0.0, 1.0)),
    top_k=st.one_of(st.just(0), st.integers(1, 40)),
    min_p=st.one_of(st.just(0.0), st.floats(0.0, 1.0)),
    seed=st.integers(0, (1 << 63) - 1),
    # Coarse, or they would make a difference in double precision only.
    repetition_penalty=st.integers(4, 16).map(lambda n: n / 8),
    presence_penalty=st.integers(-16, 16).map(lambda n: n / 8),
    frequency_penalty=st.integers(-16, 16).map(lambda n: n / 8),
    penalty_window=st.one_of(st.just(0), st.integers(1, 30)),
    logit_bias=st.dictionaries(tokens, st.integers(-400, 400), max_size=4).map(
        lambda biases: tuple((token, bias / 4) for token, bias in biases.items())
    ),
    min_length=st.integers(0, 30),
    suppressed=st.lists(tokens, max_size=VOCABULARY + 2).map(tuple),
)
# Coarse values make ties, as the few bits of bfloat16 do.
logit = st.one_of(st.integers(-12, 12).map(lambda n: n / 2), st.just(-math.inf))
row = st.lists(logit, min_size=VOCABULARY, max_size=VOCABULARY).filter(lambda r: max(r) > -math.inf)


def long_row(seed: int, spread: float) -> list[float]:
    """Long enough for shortcuts on the way to the greatest."""
    generator = np.random.default_rng(seed)
    values = (generator.normal(size=900) * spread).astype(np.float32).round(1)
    values[generator.random(900) < 0.1] = -np.inf
    return values.tolist()


long_rows = st.builds(long_row, st.integers(0, 1 << 32), st.floats(0, 8))


class Case(NamedTuple):
    logits: list[float]
    sampling: SamplingParams
    prompt: list[int]
    answer: list[int]

    @property
    def position(self) -> int:
        return len(self.prompt) + len(self.answer)

    @property
    def state(self) -> SamplingState:
        history = build_sampling_history(self.sampling, self.prompt + self.answer, len(self.prompt))
        return SamplingState(self.sampling, len(self.logits), history)


cases = st.builds(
    Case, row, samplings, st.lists(tokens, max_size=20), st.lists(tokens, max_size=20)
)
long_cases = st.builds(
    Case,
    long_rows,
    st.one_of(
        samplings,
        st.builds(
            SamplingParams,
            temperature=st.floats(0.05, 2),
            top_p=st.floats(0, 1),
            top_k=st.integers(0, 20),
            seed=st.integers(0, 99),
        ),
    ),
    st.lists(st.integers(0, 950), max_size=9),
    st.lists(st.integers(0, 950), max_size=9),
)


class OnlySome:
    """Allows the tokens 1 and 3, until one is sampled."""

    def __init__(self) -> None:
        self.tokens: list[int] = []

    def allowed(self) -> np.ndarray:
        return np.array([False, not self.tokens, False, True])

    def add(self, token: int) -> None:
        self.tokens.append(token)
