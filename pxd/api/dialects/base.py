"""Defines what a dialect supplies: a parser for requests and a formatter for responses."""

import secrets
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from pxd.api.errors import ApiError
from pxd.serving.requests.generation import (
    Delta,
    Generation,
    Prompt,
    TokenLogprobs,
    ToolCall,
)
from pxd.serving.requests.recovery import RequestStream

MAX_CHOICES = 2048
"""To one request."""


class ApiRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What a client asks for, in the words of the services."""

    model: str | None
    """None for the one that has been served longest."""
    prompts: tuple[Prompt, ...]
    """Each is answered by itself."""
    generation: Generation
    n: int = 1
    """Answers to each prompt."""
    session: str = ""
    """Calls of one session go to one pipeline, where their prompts are cached."""
    stream: bool = False
    user: str = ""
    """Who the client says is asking."""
    referenced_bytes: int = 0
    """The size of what the request only refers to, such as a stored response."""


class Choice:
    """One answer as far as it is known. It exists before a pipeline has accepted it."""

    def __init__(self, index: int, model: str) -> None:
        self.index = index
        self.id, self.model = secrets.token_hex(12), model
        self.prompt = ""
        """The prompt's text, if the reply echoes it."""
        self.prompt_tokens = 0
        self.cached_tokens = 0
        """Of the prompt, whose KV was there already."""
        self.prompt_logprobs: Sequence[TokenLogprobs] = ()
        self.embedding: Sequence[float] = ()
        """The prompt's, if that was asked for."""
        self.text = self.reasoning = ""
        self.calls: list[ToolCall] = []
        self.logprobs: list[TokenLogprobs] = []
        self.tokens = self.reasoning_tokens = 0
        self.finish = ""
        """`stop`, `length` or `tool_calls` once it is complete."""
        self.stopped_by = ""
        """The stop string that ended it, if any."""
        self.recovered = False
        """Whether it has gone on after a failure since the piece before."""
        self._recoveries = 0

    def add(self, delta: Delta, source: RequestStream) -> None:
        """Take the next piece, except its log probabilities, and what `source` knows by now."""
        self.cached_tokens, self.embedding = source.cached_tokens, source.embedding
        self.prompt_logprobs = source.prompt_logprobs
        self.recovered = source.recoveries > self._recoveries
        self._recoveries = source.recoveries
        self.text += delta.text
        self.reasoning += delta.reasoning
        self.tokens += delta.tokens
        self.reasoning_tokens += delta.tokens if delta.reasoning else 0
        for piece in delta.calls:
            if piece.index == len(self.calls):
                self.calls.append(ToolCall(piece.id, piece.name, piece.arguments))
            else:
                before = self.calls[piece.index]
                whole = before.arguments + piece.arguments
                self.calls[piece.index] = msgspec.structs.replace(before, arguments=whole)
        self.stopped_by = delta.stopped_by
        if delta.finish is not None:
            self.finish = "tool_calls" if self.calls and delta.finish == "stop" else delta.finish


class ResponseFormatter(ABC):
    """Puts the answers to one request into a dialect."""

    media_type = "text/event-stream; charset=utf-8"
    echoes = False
    """Whether it needs the text of prompts."""
    keeps_logprobs = False
    """Whether a stream keeps log probabilities after it has sent them."""

    @abstractmethod
    def whole(self, choices: Sequence[Choice]) -> Any:
        """The body of a response in one piece, ready for JSON."""

    def begin(self, choices: Sequence[Choice]) -> bytes:  # noqa: ARG002
        """What comes first in a stream."""
        return b""

    def piece(self, choice: Choice, delta: Delta, /) -> bytes:  # noqa: ARG002
        """The next piece of an answer, which has it already."""
        return b""

    def keep_alive(self, choice: Choice, /) -> bytes:  # noqa: ARG002
        """An event that adds nothing to an unfinished answer, for a stream that has been silent.

        A comment would not do: libraries drop it before their callers' idle timers see it.
        """
        return b""

    def end(self, choices: Sequence[Choice]) -> bytes:  # noqa: ARG002
        """What comes last, when all answers are complete."""
        return b""

    def failure(self, error: ApiError) -> bytes:
        """What comes last instead, when something has failed."""
        return event(error.body())


Parsed = tuple[ApiRequest, ResponseFormatter | Callable[[int], Any]]
Read = Callable[[bytes], Parsed]
"""Makes a call and its reply of a request's body. If the call only asks for the length of its
prompt in tokens, it makes a function that puts that number into the dialect instead of a reply."""


class ApiDialect(msgspec.Struct, frozen=True):
    """What each file in `pxd.api.dialects` offers."""

    routes: dict[str, Read]
    """By their paths."""
    begin: str = ""
    """How the paths begin whose errors `error_body` writes. Others have OpenAI's shape."""
    error_body: Callable[[ApiError], Any] = ApiError.body
    private_routes: dict[str, Callable[[bytes, str], Parsed]] = {}
    """Routes that keep something for each API key. They get its id after the body."""


def event(content: object, name: str = "") -> bytes:
    """A server-sent event."""
    head = f"event: {name}\n".encode() if name else b""
    return head + b"data: " + msgspec.json.encode(content) + b"\n\n"
