"""Keeps one conversation with a model and asks for the next answer."""

import time
from collections.abc import Callable, Generator, Mapping
from contextlib import closing
from typing import Any

import msgspec

from pxd.cli.http_client import Client, Refused
from pxd.views.formats import clean_answer, plural, rate, short_time

DEFAULT_RETRY_S = 2.0
MILD = 0.7
"""At temperature 1, small models ramble. Models whose files name a temperature keep it."""


class Summary(msgspec.Struct):
    """Timings of an answer in seconds. `tokens` is 0 until the answer is complete."""

    tokens: int = 0
    until_first: float = 0.0
    total: float = 0.0
    finish: str = ""

    @property
    def rate(self) -> float:
        """Tokens per second after the first."""
        elapsed = self.total - self.until_first
        return (self.tokens - 1) / elapsed if self.tokens > 1 and elapsed > 0 else 0.0

    def __str__(self) -> str:
        parts = [plural(self.tokens, "token")]
        if self.rate:
            parts.append(f"{rate(self.rate)} tokens/s")
        parts.append(f"first after {short_time(self.until_first)}")
        if self.finish == "length":
            parts.append("cut at the length limit")
        return " · ".join(parts)


class Conversation:
    """Sends `options`, fields of the API, with every question. Calls `on_reasoning` with what a
    thinking model thinks, which is not part of its answers."""

    def __init__(
        self, client: Client, options: Mapping[str, object] | None = None, system: str | None = None
    ) -> None:
        self.client = client
        self.options = dict(options or {})
        self.system = system
        self._said: list[dict[str, str]] = []
        self.summary = Summary()
        self.on_reasoning: Callable[[str], None] = lambda _: None

    def forget(self) -> None:
        """Start over; the system message stays."""
        self._said = []

    def transcript(self) -> str:
        """What was said, as Markdown."""
        return "\n".join(f"## {each['role']}\n\n{each['content']}\n" for each in self._messages())

    def _messages(self) -> list[dict[str, str]]:
        system = [{"role": "system", "content": self.system}] if self.system else []
        return [*system, *self._said]

    def ask(self, question: str) -> Generator[str, None, None]:
        """Yield the answer piece by piece. What arrives is remembered even if the rest fails.

        Raises what `Client.chat` raises. Closing the iterator cancels the answer everywhere.
        """
        self.summary = Summary()
        message = {"role": "user", "content": question}
        answer: list[str] = []
        began = time.monotonic()
        request: dict[str, Any] = {
            "default_temperature": MILD,
            **self.options,
            "messages": [*self._messages(), message],
            "stream_options": {"include_usage": True},
        }
        try:
            with closing(self.client.chat(request)) as chunks:
                for chunk in chunks:
                    text = self._read(chunk, began)
                    if text:
                        answer.append(text)
                        yield text
        finally:
            if answer:
                self._said += [message, {"role": "assistant", "content": "".join(answer)}]

    def _read(self, chunk: dict[str, Any], began: float) -> str:
        summary = self.summary
        summary.total = time.monotonic() - began
        if usage := chunk.get("usage"):
            summary.tokens = int(usage["completion_tokens"])
        text = reasoning = ""
        for choice in chunk.get("choices", ()):
            reasoning += choice["delta"].get("reasoning_content") or ""
            text += choice["delta"].get("content") or ""
            summary.finish = choice.get("finish_reason") or summary.finish
        if (reasoning or text) and not summary.until_first:
            summary.until_first = summary.total
        if reasoning:
            self.on_reasoning(clean_answer(reasoning))
        return clean_answer(text)

    def ask_patiently(
        self, question: str, on_wait: Callable[[str], None], patience: float
    ) -> Generator[str, None, None]:
        """Like `ask`, but while the cluster is not ready, report why and ask again.

        Raises `Refused` after `patience` seconds of waiting.
        """
        deadline = time.monotonic() + patience
        while True:
            try:
                yield from self.ask(question)
                return
            except Refused as error:
                if error.code != "not_ready" or time.monotonic() >= deadline:
                    raise
                on_wait(str(error))
                pause = DEFAULT_RETRY_S if error.retry_after is None else error.retry_after
            time.sleep(max(0.0, min(pause, DEFAULT_RETRY_S, deadline - time.monotonic())))
