"""Sends one chat request and records when each part of its response arrives."""

import secrets
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, Literal

import msgspec
import trio

from pxd.bench.chat_stream import (
    ChatChunk,
    ChatServer,
    ErrorResponse,
    RequestFailed,
    sanitize_server_text,
    stream_chat,
)

TIMEOUT_S = 600.0
MAX_MODEL_NAME_CHARS = 4096
MULTI_TOKEN_CHUNK_THRESHOLD = 1.1
"""Up to this many tokens per chunk, each chunk counts as one token."""
MAX_CHUNKS_PER_TOKEN = 16
"""A stream with more chunks than this per requested token is taken to be endless."""


class BenchRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A greedy chat completion.

    `ignore_eos` asks for exactly `max_tokens`. Requests may share a cached prefix if they have the
    same `cache_salt`; without one, the server is asked to use no cached prefix at all. `fields`
    are further fields of the API.
    """

    messages: Sequence[Mapping[str, Any]]
    max_tokens: int
    ignore_eos: bool = True
    cache_salt: str = ""
    fields: Mapping[str, Any] = {}

    def body(self, server: ChatServer) -> dict[str, Any]:
        body: dict[str, Any] = {"model": server.model} if server.model else {}
        body |= {"messages": self.messages, "max_tokens": self.max_tokens, "temperature": 0}
        if server.supports_extensions:
            # vLLM, SGLang and pxd know `cache_salt`, llama.cpp knows `cache_prompt`.
            body["cache_salt"] = self.cache_salt or secrets.token_hex(16)
            body["cache_prompt"] = bool(self.cache_salt)
            body["ignore_eos"] = self.ignore_eos
        return {**body, **self.fields, "stream": True, "stream_options": {"include_usage": True}}


def user_message(text: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": text}]


class RequestTiming(msgspec.Struct, kw_only=True):
    """The timeline and outcome of one request. Times are seconds of `time.monotonic`.

    Token counts are the server's, or None if it gave none. A cancelled request stays "running".
    """

    max_tokens: int
    ignore_eos: bool = True
    sent_at: float = 0.0
    chunk_times: list[float] = []
    """When each chunk with text, reasoning or a tool call arrived."""
    chunk_sizes: list[int] = []
    """The characters of each of them."""
    finished_at: float = 0.0
    """When the finish reason arrived."""
    ended_at: float = 0.0
    """When the request completed, failed or was cancelled."""
    state: Literal["running", "completed", "failed"] = "running"
    error: RequestFailed | None = None
    status: int = 0
    """The HTTP status of an error response."""
    finish_reason: str = ""
    prompt_tokens: int | None = None
    cached_tokens: int | None = None
    completion_tokens: int | None = None
    model: str = ""

    @property
    def output_tokens(self) -> int:
        """The server's count, or else one for each chunk."""
        return len(self.chunk_times) if self.completion_tokens is None else self.completion_tokens

    @property
    def ttft_s(self) -> float | None:
        """Time to first token, connecting included; None if no output showed when that was."""
        if self.chunk_times:
            return self.chunk_times[0] - self.sent_at
        if self.finished_at and self.output_tokens == 1:
            return self.finished_at - self.sent_at
        return None

    @property
    def tpot_s(self) -> float | None:
        """Time per output token after the first; None unless the output came in several chunks.

        It counts up to the finish reason, because the last tokens may have had no text.
        """
        if len(self.chunk_times) < 2 or self.output_tokens < 2:
            return None
        return (max(self.finished_at, self.chunk_times[-1]) - self.chunk_times[0]) / (
            self.output_tokens - 1
        )

    @property
    def tokens_per_chunk(self) -> float:
        # The token that stops an answer has no text.
        num_tokens = self.output_tokens - (self.finish_reason == "stop")
        return num_tokens / max(len(self.chunk_times), 1)

    def iter_token_gaps(self) -> Iterator[float]:
        """Yield the time before each token but the first chunk's.

        A chunk's tokens share the time since the chunk before. The API does not say how many it
        has, so they are estimated from its length.
        """
        gaps = (later - earlier for earlier, later in pairwise(self.chunk_times))
        if self.tokens_per_chunk <= MULTI_TOKEN_CHUNK_THRESHOLD:
            yield from gaps
            return
        token_size = statistics.fmean(self.chunk_sizes) / self.tokens_per_chunk
        for gap, size in zip(gaps, self.chunk_sizes[1:], strict=True):
            count = max(1, round(size / token_size))
            yield from [gap / count] * count

    def add(self, chunk: ChatChunk, now: float) -> None:
        """Record a chunk. Raises `RequestFailed` if the stream is far longer than requested."""
        self.model = self.model or (chunk.model or "")[:MAX_MODEL_NAME_CHARS]
        # Some servers send a usage that is empty or all zeros.
        usage = chunk.usage
        if usage and (usage.prompt_tokens or usage.completion_tokens):
            self.prompt_tokens = usage.prompt_tokens
            self.completion_tokens = usage.completion_tokens
            details = usage.prompt_tokens_details
            self.cached_tokens = details.cached_tokens if details else None
        if chunk.choices:
            choice = chunk.choices[0]
            if choice.delta.has_output:
                self.chunk_times.append(now)
                self.chunk_sizes.append(choice.delta.size)
            if choice.finish_reason:
                self.finish_reason = choice.finish_reason[:32]
                self.finished_at = now
        if len(self.chunk_times) > MAX_CHUNKS_PER_TOKEN * self.max_tokens:
            raise RequestFailed("the server does not stop at max_tokens")


async def send_and_record(
    server: ChatServer,
    request: BenchRequest,
    timing: RequestTiming,
    timeout_s: float = TIMEOUT_S,
    on_chunk: Callable[[ChatChunk], None] = lambda _: None,
) -> None:
    """Send `request`, and fill in `timing` as the response arrives. Raises `RequestFailed`."""

    def add(chunk: ChatChunk) -> None:
        timing.add(chunk, time.monotonic())
        on_chunk(chunk)

    body = request.body(server)
    timing.sent_at = time.monotonic()
    try:
        with trio.move_on_after(timeout_s) as limit:
            await stream_chat(server, body, add)
        if limit.cancelled_caught:
            raise RequestFailed(f"not complete after {timeout_s:g} s; see --timeout")
        _check_complete(timing)
        timing.state = "completed"
    except RequestFailed as error:
        timing.state = "failed"
        timing.error = error
        timing.status = error.status if isinstance(error, ErrorResponse) else 0
        raise
    finally:
        timing.ended_at = time.monotonic()
        timing.model = sanitize_server_text(server, timing.model)


async def time_request(
    server: ChatServer,
    request: BenchRequest,
    timeout_s: float = TIMEOUT_S,
    on_chunk: Callable[[ChatChunk], None] = lambda _: None,
) -> RequestTiming:
    """Send `request` and wait for all of its response. Raises `RequestFailed`."""
    timing = RequestTiming(max_tokens=request.max_tokens, ignore_eos=request.ignore_eos)
    await send_and_record(server, request, timing, timeout_s, on_chunk)
    return timing


def _check_complete(timing: RequestTiming) -> None:
    if not timing.finish_reason:
        raise RequestFailed("the response is not a stream, or ended without a finish reason")
    if timing.finish_reason in ("error", "abort"):
        raise RequestFailed(f"the server ended the response with {timing.finish_reason!r}")
    if timing.output_tokens > MAX_CHUNKS_PER_TOKEN * timing.max_tokens:
        raise RequestFailed("the server counts far more tokens than max_tokens")
