"""Defines the requests and outputs that the API and the services exchange, without HTTP."""

from typing import Any, cast

import msgspec

from pxd.chat.conversation import Constraint as Constraint
from pxd.chat.conversation import Message as Message
from pxd.chat.conversation import TextPair as TextPair
from pxd.chat.conversation import Tool as Tool
from pxd.chat.conversation import ToolCall as ToolCall
from pxd.chat.tool_calls import CallDelta as CallDelta
from pxd.wire import Finish


class RequestError(Exception):
    """Base of all errors that end a request early. The message is for the client."""


class InvalidRequest(RequestError):
    """The request itself is wrong. `param` names the field."""

    def __init__(self, message: str, param: str | None = None, code: str | None = None) -> None:
        super().__init__(message)
        self.param, self.code = param, code


class ContextExceeded(InvalidRequest):
    """A request of `tokens` tokens, or at least that many, leaves no space for output in the
    `context` that the cluster has. `why` explains a context that is not the model's own.

    Agents shorten their history only if they know the error's words, so the message has OpenAI's.
    """

    def __init__(self, tokens: int, context: int, why: str, param: str | None) -> None:
        self.tokens, self.context = tokens, context
        self.advice = f" {why}" if why else ""
        """Empty, or sentences with a space before them."""
        super().__init__(
            f"This model's maximum context length is {context} tokens. However, your messages "
            f"resulted in {tokens} tokens. Please reduce the length of the messages.{self.advice}",
            param,
            "context_length_exceeded",
        )

    def at_index(self, index: int) -> "ContextExceeded":
        """The same, saying which of a request's several texts it is about."""
        why = f"It is the text at index {index}.{self.advice}"
        return ContextExceeded(self.tokens, self.context, why, self.param)


class UnknownModel(RequestError):
    """The cluster does not serve a model of that name."""


class CannotLoad(RequestError):
    """The model does not fit, has failed to load, or needs a machine that has long been offline.
    Asking again is of no use."""


class LoadForbidden(RequestError):
    """The request's API key may not have a model loaded or unloaded."""


class KeyRevoked(RequestError):
    """The request's API key was revoked while it ran."""


class NotReady(RequestError):
    """No pipeline can take the request now. `retry_after` is in seconds."""

    def __init__(self, message: str, retry_after: int = 5) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class Overloaded(NotReady):
    """Too many requests are waiting already."""


class GenerationFailed(RequestError):
    """The cluster accepted the request but could not finish it."""


class DeadlineExceeded(GenerationFailed):
    """The request's time limit has passed."""


Prompt = tuple[Message, ...] | str | tuple[int, ...] | TextPair
"""A chat, a text, its token ids, or a pair to rerank."""


def as_chat(prompt: Prompt) -> tuple[Message, ...]:
    """The messages of a prompt; none if it is not a chat."""
    is_chat = isinstance(prompt, tuple) and prompt and isinstance(prompt[0], Message)
    return cast("tuple[Message, ...]", prompt) if is_chat else ()


class Sampling(msgspec.Struct, frozen=True, kw_only=True):
    """How a request wants its tokens sampled; see `pxd.wire.SamplingParams`. None leaves a value to
    the model's setting of that name, and then to its files."""

    temperature: float | None = None
    default_temperature: float = 1.0
    """The temperature if neither request, settings nor the model's files say how to sample."""
    top_p: float | None = None
    top_k: int | None = None
    min_p: float | None = None
    repetition_penalty: float | None = None
    repeat_last_n: int | None = None
    """How many last tokens the penalties count, as in llama.cpp: -1 for all, 0 for none."""
    default_repeat_last_n: int | None = None
    """The window if neither the request nor the model has one; None counts as in vLLM."""
    presence_penalty: float | None = None
    frequency_penalty: float | None = None
    logit_bias: tuple[tuple[int, float], ...] = ()


class Generation(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a request. None leaves a value to the model's settings, and then to its
    files; see `sampling_defaults`. Without any `max_tokens`, the context ends the output, and
    without any `seed`, the ingress chooses one.

    `stop` strings and `stop_token_ids` end the output and are not part of it. Before `min_tokens`
    tokens, no end-of-sequence token and none of `stop_token_ids` can be sampled, but a stop string
    still ends the output. Requests with a lower `priority` go first. The output must be complete
    within `timeout` seconds; None, or a longer time, means the daemon's own limit.
    `template_options` are variables for the model's chat template. With `ignore_eos`, the
    model's own end-of-sequence tokens do not end the output.
    """

    max_tokens: int | None = None
    sampling: Sampling = Sampling()
    logprobs: int | None = None
    min_tokens: int = 0
    stop: tuple[str, ...] | None = None
    stop_token_ids: tuple[int, ...] = ()
    seed: int | None = None
    priority: int = 0
    timeout: float | None = None
    cache_salt: str = ""
    """Only requests with the same one share cached prompts, as in vLLM."""
    template_options: dict[str, Any] = {}
    reasoning_budget: int | None = None
    """After how many tokens the reasoning is ended, so that the content follows."""
    suffix: str = ""
    """If it is not empty, the output fills the gap between the prompt, which is a text, and it."""
    raw_for_base_model: bool = False
    """Whether a model without a chat template gets only the text of the chat's last message."""
    drops_oldest: bool = False
    """Whether a chat that exceeds the context loses its oldest messages, or is refused."""
    ignore_eos: bool = False
    score_prompt: bool = False
    """Whether to compute the log probabilities of the prompt's tokens, too."""
    embeds: bool = False
    """Whether the result is the prompt's embedding or, for a pair, its score."""
    dimensions: int | None = None
    """How many dimensions the embedding has; None means all."""
    truncate: int | None = None
    """To how many tokens at most a text to embed is truncated. 0 refuses one that is too long,
    and so does None unless the model's settings say otherwise."""
    prompt_name: str = ""
    """Which of the model's own prompts precedes a text to embed; empty for its default."""
    raw_score: bool = False
    """Whether a pair's score is its logit, whatever the model's activation function."""
    tools: tuple[Tool, ...] = ()
    must_call: bool = False
    """Whether the output has to be a call of one of `tools`."""
    one_call: bool = False
    """Whether the output ends after its first call."""
    constraint: Constraint | None = None


class Tenant(msgspec.Struct, frozen=True):
    """Whose shares a request uses. `id` names an API key in at most 32 characters, and is empty
    without one. Only requests with the same `cache_salt` find each other's prompts cached."""

    id: str = ""
    cache_salt: bytes = b""


NO_KEY = Tenant()


class ScoredPiece(msgspec.Struct, frozen=True):
    """A token's bytes, which need not be whole characters, and its log probability. The first token
    of a prompt has none."""

    piece: bytes
    logprob: float | None


class TokenLogprobs(msgspec.Struct, frozen=True):
    """A token of the output, and the likeliest tokens at its position, likeliest first."""

    token: ScoredPiece
    top: tuple[ScoredPiece, ...]


class Delta(msgspec.Struct, frozen=True):
    """A piece of the output. `tokens` counts its new tokens; `finish` is set on the last piece.

    Text may lag behind tokens because of an unfinished character or a possible stop string, so a
    delta may have tokens but no text. `logprobs`, if asked for, covers the tokens that begin in the
    text so far and were in no earlier delta. `reasoning` is the output of a reasoning model's
    reasoning phase, and comes before all text.
    """

    text: str
    tokens: int
    finish: Finish | None = None
    logprobs: tuple[TokenLogprobs, ...] = ()
    reasoning: str = ""
    calls: tuple[CallDelta, ...] = ()
    stopped_by: str = ""
    """The stop string that ended the output."""
    token_ids: tuple[int, ...] = ()
