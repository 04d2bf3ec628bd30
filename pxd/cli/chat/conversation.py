"""Keeps one conversation with a model and requests the next completion."""

import time
from collections.abc import Callable, Generator, Mapping
from contextlib import closing
from typing import Any

import msgspec

from pxd.cli.chat.user_message import UserMessage
from pxd.cli.http_client import Client, DaemonError
from pxd.cli.options import CommandError
from pxd.views.formats import clean_output, plural, rate, short_time
from pxd.views.progress import Progress

DEFAULT_RETRY_S = 2.0
DEFAULT_TEMPERATURE = 0.7
"""At temperature 1, small models ramble. Models whose files name a temperature keep it."""


class CompletionStats(msgspec.Struct):
    """Timings of a completion in seconds. `tokens` is 0 until it has finished."""

    tokens: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    ttft: float = 0.0
    total: float = 0.0
    finish: str = ""

    @property
    def rate(self) -> float:
        """Tokens per second after the first."""
        elapsed = self.total - self.ttft
        return (self.tokens - 1) / elapsed if self.tokens > 1 and elapsed > 0 else 0.0

    def __str__(self) -> str:
        parts = [plural(self.tokens, "token")]
        if self.rate:
            parts.append(f"{rate(self.rate)} tokens/s")
        parts.append(f"first token after {short_time(self.ttft)}")
        if self.finish == "length":
            parts.append("hit max tokens")
        return " · ".join(parts)

    def in_full(self) -> str:
        """For `--verbose`."""
        prompt = f"{plural(self.prompt_tokens, 'token')} ({self.cached_tokens} cached)"
        return f"prompt: {prompt}\noutput: {self}\ntotal:  {short_time(self.total)}"


class Conversation:
    """Sends `options`, fields of the API, with every request. Passes reasoning to `on_reasoning`;
    it is not part of the history. `on_wait` hears why the completion waits or how far that is, and
    an empty string when it no longer does."""

    def __init__(
        self, client: Client, options: Mapping[str, object] | None = None, system: str | None = None
    ) -> None:
        self.client = client
        self.options = dict(options or {})
        self.system = system
        self._history: list[tuple[UserMessage, str]] = []
        """Each message with its reply."""
        self.summary = CompletionStats()
        self.is_verbose, self.shows_reasoning = False, True
        self.on_reasoning: Callable[[str], None] = lambda _: None
        self.on_wait: Callable[[str | Progress], None] = lambda _: None

    def forget(self) -> None:
        """Start over; the system message stays."""
        self._history = []

    def transcript(self) -> str:
        """What was said, as Markdown."""
        said = self._messages(UserMessage.markdown)
        return "\n".join(f"## {each['role']}\n\n{each['content']}\n" for each in said)

    def _messages(self, content: Callable[[UserMessage], object]) -> list[dict[str, object]]:
        said: list[tuple[str, object]] = [("system", self.system)] if self.system else []
        for question, reply in self._history:
            said += [("user", content(question)), ("assistant", reply)]
        return [{"role": role, "content": each} for role, each in said]

    def ask(self, question: UserMessage) -> Generator[str, None, None]:
        """Stream the completion. What arrives is added to the history even if the rest fails.

        Raises what `Client.chat` raises. Closing the iterator cancels the request on all nodes.
        """
        self.summary = CompletionStats()
        message = {"role": "user", "content": question.content()}
        pieces: list[str] = []
        began = time.monotonic()
        request: dict[str, Any] = {
            "default_temperature": DEFAULT_TEMPERATURE,
            **self.options,
            "messages": [*self._messages(UserMessage.content), message],
            "stream_options": {"include_usage": True},
        }
        try:
            with closing(self.client.chat(request)) as chunks:
                for chunk in chunks:
                    text = self._read(chunk, began)
                    if text:
                        pieces.append(text)
                        yield text
        except CommandError as error:
            # The node calls an image by its place in the request.
            for number, image in enumerate(question.images):
                field = f"messages[{len(request['messages']) - 1}].content[{number}]"
                error.args = (str(error).replace(field, image.name),)
            raise
        finally:
            if pieces:
                self._history.append((question, "".join(pieces)))

    def _read(self, chunk: dict[str, Any], began: float) -> str:
        if "waiting" in chunk:
            state = chunk["waiting"]
            self.on_wait(state if isinstance(state, Progress) else state and f"waiting: {state}")
        summary = self.summary
        summary.total = time.monotonic() - began
        if usage := chunk.get("usage"):
            summary.tokens = int(usage["completion_tokens"])
            summary.prompt_tokens = int(usage["prompt_tokens"])
            summary.cached_tokens = usage.get("prompt_tokens_details", {}).get("cached_tokens", 0)
        text = reasoning = ""
        for choice in chunk.get("choices", ()):
            reasoning += choice["delta"].get("reasoning_content") or ""
            text += choice["delta"].get("content") or ""
            summary.finish = choice.get("finish_reason") or summary.finish
        if (reasoning or text) and not summary.ttft:
            summary.ttft = summary.total
        if reasoning and self.shows_reasoning:
            self.on_reasoning(clean_output(reasoning))
        return clean_output(text)

    def ask_when_ready(self, question: UserMessage, timeout: float) -> Generator[str, None, None]:
        """Like `ask`, but while the cluster is not ready, report why and ask again.

        Raises `DaemonError` after `timeout` seconds of waiting.
        """
        deadline = time.monotonic() + timeout
        while True:
            try:
                yield from self.ask(question)
                return
            except DaemonError as error:
                if error.code != "not_ready" or time.monotonic() >= deadline:
                    raise
                self.on_wait(f"waiting: {error}")
                pause = DEFAULT_RETRY_S if error.retry_after is None else error.retry_after
            time.sleep(max(0.0, min(pause, DEFAULT_RETRY_S, deadline - time.monotonic())))
