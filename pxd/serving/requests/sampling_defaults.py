"""Decides a request's parameters: the client's values, else the model's settings, else those in its
files, else the API's."""

import secrets
from typing import Any, TypeVar, cast

import msgspec

from pxd.chat.detokenizer import Vocabulary
from pxd.cluster.model_settings import ModelSettings
from pxd.models.config import RequestDefaults
from pxd.serving.requests.generation import (
    Generation,
    Message,
    Prompt,
)
from pxd.serving.requests.reasoning_effort import with_reasoning
from pxd.wire import (
    MAX_CONTEXT,
    SamplingParams,
)

Number = TypeVar("Number", int, float)


_SAMPLING = (
    *("temperature", "top_p", "top_k", "min_p", "stop"),
    *("repetition_penalty", "presence_penalty", "frequency_penalty"),
)


def with_settings(
    prompt: Prompt, generation: Generation, settings: ModelSettings
) -> tuple[Prompt, Generation]:
    """Fill in what a request leaves open. As in Ollama, a chat gets the system prompt unless it
    begins with one."""
    if generation.embeds:
        if generation.truncate is None and settings.truncate:
            generation = msgspec.structs.replace(generation, truncate=MAX_CONTEXT)
        return prompt, generation
    values = {name: getattr(settings, name) for name in _SAMPLING} | {
        "penalty_window": settings.repeat_last_n,
        "max_tokens": settings.max_tokens and max(settings.max_tokens, generation.min_tokens),
    }
    unset = {name: value for name, value in values.items() if getattr(generation, name) is None}
    options = with_reasoning(generation.template_options, settings.reasoning)
    generation = msgspec.structs.replace(generation, template_options=options, **unset)
    first = prompt[0] if isinstance(prompt, tuple) and prompt else None
    lacks_system = isinstance(first, Message) and first.role not in ("system", "developer")
    if lacks_system and settings.system is not None:
        prompt = (Message("system", settings.system), *cast("tuple[Message, ...]", prompt))
    return prompt, generation


def with_defaults(generation: Generation, defaults: RequestDefaults) -> Generation:
    unset = (name for name in defaults.__struct_fields__ if getattr(generation, name) is None)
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
        "presence_penalty": generation.presence_penalty or 0.0,
        "frequency_penalty": generation.frequency_penalty or 0.0,
        "penalty_window": MAX_CONTEXT if window == -1 else min(window or 0, MAX_CONTEXT),
    }


def _or(value: Number | None, default: Number) -> Number:
    return default if value is None else value
