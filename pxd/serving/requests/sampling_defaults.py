"""Builds a request's sampling parameters: the client's values, else the model's, else the API's."""

import secrets
from typing import Any, TypeVar

import msgspec

from pxd.chat.detokenizer import Vocabulary
from pxd.models.config import RequestDefaults
from pxd.serving.requests.generation import (
    Generation,
)
from pxd.wire import (
    MAX_CONTEXT,
    SamplingParams,
)

Number = TypeVar("Number", int, float)


def with_defaults(generation: Generation, defaults: RequestDefaults) -> Generation:
    unset = (name for name in defaults.__struct_fields__ if getattr(generation, name) in (None, ()))
    return msgspec.structs.replace(generation, **{name: getattr(defaults, name) for name in unset})


def sampling_params(
    generation: Generation,
    vocabulary: Vocabulary,
    prompt: list[int],
    eos: tuple[int, ...],
    grammar: bytes,
) -> SamplingParams:
    seed = secrets.randbits(63) if generation.seed is None else generation.seed
    return SamplingParams(
        temperature=_or(
            generation.temperature,
            _or(vocabulary.temperature, generation.default_temperature),
        ),
        top_p=_or(generation.top_p, vocabulary.top_p),
        top_k=_or(generation.top_k, vocabulary.top_k),
        min_p=_or(generation.min_p, vocabulary.min_p),
        seed=seed & ((1 << 63) - 1),
        **_penalties(generation, vocabulary),
        logit_bias=generation.logit_bias,
        min_length=len(prompt) + generation.min_tokens if generation.min_tokens else 0,
        suppressed=eos if generation.min_tokens else (),
        logprobs=generation.logprobs,
        grammar=grammar,
    )


def _penalties(generation: Generation, vocabulary: Vocabulary) -> dict[str, Any]:
    """The fields of `SamplingParams` for penalties."""
    windows = (
        generation.penalty_window,
        vocabulary.penalty_window,
        generation.default_penalty_window,
    )
    window = next((each for each in windows if each is not None), None)
    if window == 0:
        return {}
    return {
        "repetition_penalty": _or(generation.repetition_penalty, vocabulary.repetition_penalty),
        "presence_penalty": generation.presence_penalty,
        "frequency_penalty": generation.frequency_penalty,
        "penalty_window": MAX_CONTEXT if window == -1 else min(window or 0, MAX_CONTEXT),
    }


def _or(value: Number | None, default: Number) -> Number:
    return default if value is None else value
