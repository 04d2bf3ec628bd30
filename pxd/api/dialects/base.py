"""Defines what a dialect supplies: a parser for requests and a formatter for responses.

A dialect is one client API, such as OpenAI's or Ollama's. Its parser turns a body into an
`ApiRequest`. Each completion of that request is a `Choice`, which grows by deltas: the output that
is new since the last one. The formatter turns choices and deltas into the dialect's JSON.
"""

import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import msgspec

from pxd.admin.operations.response_exchange import StoredItems
from pxd.admin.usage.files import Counts
from pxd.api.errors import ApiError
from pxd.request_options import SamplingParams
from pxd.serving.request_label import make_request_id
from pxd.serving.requests.generation import (
    CallDelta,
    Delta,
    Generation,
    InvalidRequest,
    Prompt,
    TokenLogprobs,
)
from pxd.serving.requests.inputs.embedding import get_requested_task
from pxd.serving.requests.prompt_use import PromptUse
from pxd.serving.requests.recovery import RequestStream
from pxd.text import encode_json_line
from pxd.wire import ImageSpan

MAX_CHOICES = 2048
"""The maximum number of choices in one request: prompts times `n`."""


class ApiRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed inference request, the same for all dialects."""

    model: str | None
    """None selects the default model."""
    prompts: tuple[Prompt, ...]
    """Each is completed independently. Without any, the model is only loaded or unloaded."""
    generation: Generation
    n: int = 1
    """Choices for each prompt."""
    session: str = ""
    """Requests of one session go to one pipeline, where their prompts are cached."""
    stream: bool = False
    user: str = ""
    """The end user, as the client names them."""
    referenced_bytes: int = 0
    """The size of what the request only refers to, such as a stored response."""
    keep_alive: float | None = None
    """How many seconds the model is to stay loaded afterwards; None for the default."""
    supports_unload: bool = False
    """Whether the route can also unload a model, as Ollama's do."""

    @property
    def capability(self) -> str:
        """What all prompts need of the model; empty if the request only loads or unloads it."""
        if not self.prompts:
            return ""
        return get_requested_task(self.prompts[0], self.generation) or "completion"

    @property
    def is_unload(self) -> bool:
        """Whether to unload the model. Ollama's API spells that as no prompt and `keep_alive` 0."""
        return self.supports_unload and not self.prompts and self.keep_alive == 0


class Choice:
    """One completion, accumulated from its deltas. It exists before a pipeline has accepted it."""

    def __init__(self, index: int, model: str) -> None:
        self.index = index
        self.id = make_request_id()
        self.model = model
        self.prompt = ""
        """The prompt's text, if the response echoes it."""
        self.prompt_ids: Sequence[int] = ()
        """The prompt's token ids, if the response returns them."""
        self.image_spans: Sequence[ImageSpan] = ()
        """Where `prompt_ids` stand for images."""
        self.token_ids: list[int] = []
        """The output's token ids, if the response returns them all at once."""
        self.prompt_tokens = 0
        self.prompt_use = PromptUse()
        self.prompt_logprobs: Sequence[TokenLogprobs] = ()
        self.embedding: Sequence[float] = ()
        """The prompt's embedding, if it was requested."""
        self.sampling: SamplingParams | None = None
        """With the model's defaults; None until the request is submitted."""
        self.key_max_tokens = 0
        """The cap that the request's API key puts on the output; 0 for none."""
        self.drops_oldest = False
        """Whether truncation is on, by the request or by the model's settings."""
        self.may_reason = True
        """False once it is known that the output is unlikely to begin with reasoning."""
        self.text = ""
        self.reasoning = ""
        self.calls: list[CallDelta] = []
        self.logprobs: list[TokenLogprobs] = []
        self.output_tokens = 0
        self.reasoning_tokens = 0
        self.finish_reason = ""
        """The finish reason: `stop`, `length` or `tool_calls`. Empty until the output ends."""
        self.stopped_by = ""
        """The stop string that ended the output, if any."""
        self.recovered = False
        """Whether the request has recovered from a failure since the previous delta."""
        self.load_s = 0.0
        """How long the request waited for its model to be loaded."""
        self.first_token_ns: int | None = None
        """When the first delta came, by `time.monotonic_ns`."""
        self._recoveries = 0

    @property
    def cached_tokens(self) -> int:
        """Prompt tokens that hit the prefix cache."""
        return self.prompt_use.num_cached

    def add(self, delta: Delta, source: RequestStream) -> None:
        """Add the next delta, except its log probabilities, and what `source` knows by now."""
        if self.first_token_ns is None:
            self.first_token_ns = time.monotonic_ns()
        self.embedding = source.embedding
        self.prompt_logprobs = source.prompt_logprobs
        self.recovered = source.recoveries > self._recoveries
        self._recoveries = source.recoveries
        self.text += delta.text
        self.reasoning += delta.reasoning
        self.output_tokens += delta.tokens
        self.reasoning_tokens += delta.reasoning_tokens
        self.calls += delta.calls
        self.stopped_by = delta.stopped_by
        if delta.finish is not None:
            self.finish_reason = (
                "tool_calls" if self.calls and delta.finish == "stop" else delta.finish
            )


def count_usage(choices: Sequence[Choice], n: int) -> Counts:
    """Return what choices have used so far, which is nothing until a prompt is being read.

    A prompt has `n` adjacent choices. Each of its tokens counts once, and is cached only if none of
    them has computed it.
    """
    by_prompt: defaultdict[int, list[PromptUse]] = defaultdict(list)
    for choice in choices:
        if choice.prompt_use.num_read:
            by_prompt[choice.index // n].append(choice.prompt_use)
    return Counts(
        requests=1 if by_prompt else 0,
        input_tokens=sum(max(use.num_read for use in uses) for uses in by_prompt.values()),
        cached_tokens=sum(min(use.num_cached for use in uses) for uses in by_prompt.values()),
        output_tokens=sum(choice.output_tokens for choice in choices),
    )


class ResponseFormatter(ABC):
    """Formats the choices of one request as a dialect's response.

    A non-streaming response calls only `format_response`. A stream calls `format_stream_start`,
    then `format_delta` for each delta, and finally `format_stream_end` or `format_stream_error`.

    An event carries one kind of thing: reasoning, text, one call, or the end.
    """

    media_type = "text/event-stream; charset=utf-8"
    only_counts_tokens = False
    """Whether to skip generation. `format_response` then gets one choice, with `prompt_tokens`."""
    echoes_prompt = False
    """Whether the formatter needs the text of prompts."""
    returns_token_ids = False
    """Whether the formatter needs the token ids of prompts and outputs."""
    is_echo_only = False
    """Whether the client has asked for no output, so that the token after its prompt is dropped."""
    keeps_token_ids = False
    """Whether a stream needs all of the output's token ids at its end."""
    keeps_logprobs = False
    """Whether a stream keeps log probabilities after it has sent them."""

    @abstractmethod
    def format_response(self, choices: Sequence[Choice]) -> Any:
        """Return the body of a non-streaming response, ready to be encoded as JSON."""

    def format_stream_start(self, choices: Sequence[Choice]) -> bytes:  # noqa: ARG002
        """Return the events that open a stream."""
        return b""

    def format_delta(self, choice: Choice, delta: Delta, /) -> bytes:  # noqa: ARG002
        """Return the events for a delta, which has already been added to the choice."""
        return b""

    def format_keep_alive(self, choice: Choice, /) -> bytes:  # noqa: ARG002
        """Return an event that adds nothing to an unfinished choice, to break a long silence.

        A comment would not do: libraries drop it before their callers' idle timers see it.
        """
        return b""

    def format_stream_end(self, choices: Sequence[Choice]) -> bytes:  # noqa: ARG002
        """Return the events that close a stream, once all choices are complete."""
        return b""

    def format_stream_error(self, _: Sequence[Choice], error: ApiError, /) -> bytes:
        """Return the event that closes a stream after an error."""
        return encode_sse_event(error.body())


ParseResult = tuple[ApiRequest, ResponseFormatter]
RequestParser = Callable[[bytes], ParseResult]
"""Parses a request's body. Raises `InvalidRequest`."""


class StatefulParser(Protocol):
    """A parser that stores conversations for each `owner`, which is the id of an API key."""

    def parse_request(self, body: bytes, owner: str, fetched: StoredItems) -> ParseResult:
        """Raises `NotStored` if the request refers to items that are neither stored here nor
        `fetched` from other nodes, and `InvalidRequest` for anything else."""

    def find_items(self, owner: str, name: str) -> list[bytes] | None:
        """Return the JSON of the stored items that the id of a response or an item stands for."""


class NotStored(InvalidRequest):
    """A request refers to responses or items that this node lacks. `params` has the first field
    that names each, by its id."""

    def __init__(self, params: dict[str, str]) -> None:
        name, param = next(iter(params.items()))
        super().__init__(
            f"{param}: pxd does not remember {name[:64]!r}, or cannot reach the machine that does; "
            "send the whole conversation as `input`",
            param=param,
            code="previous_response_not_found",
        )
        self.names = list(params)


class ApiDialect(msgspec.Struct, frozen=True):
    """The routes and the error format of one client API."""

    routes: dict[str, RequestParser]
    """The request parser for each path."""
    path_prefix: str = ""
    """The prefix of the paths whose errors `error_body` formats. Other errors have OpenAI's
    shape."""
    error_body: Callable[[ApiError], Any] = ApiError.body
    stateful_routes: dict[str, StatefulParser] = {}


def encode_sse_event(content: object, name: str = "") -> bytes:
    """Encode `content` as the JSON of a server-sent event."""
    head = f"event: {name}\n".encode() if name else b""
    return head + b"data: " + encode_json_line(content) + b"\n"
