"""The clients of a household: coding agents, and guests."""

import itertools
import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from threading import Event
from typing import Any

from tests.checks.households.computer import DEADLINE_S, Computer, Failure
from tests.simulated_card.shapes import random_text

SAMPLING = {"temperature": 0.6, "top_k": 20, "top_p": 0.95, "min_p": 0}
"""What Qwen recommends."""
LONG_ANSWER_TOKENS = 6000

_seeds = itertools.count(1)


@dataclass
class Turn:
    """A request and its answer. Times are those of `time.monotonic()`."""

    start: float
    end: float = 0.0
    token_times: list[float] = field(default_factory=list)
    text: str = ""
    num_reread: int = 0
    """The tokens of the previous prompt that were not cached."""

    @property
    def first_token_at(self) -> float:
        return min(self.token_times, default=self.end)


class Chat:
    """A conversation through one computer's API. Its methods raise `Failure`."""

    def __init__(
        self,
        computer: Computer,
        key: str,
        model: str,
        system_tokens: int = 20,
        *,
        is_agent: bool = True,
        system_seed: int = 0,
    ) -> None:
        """After its task, an agent's messages are the results of tools."""
        self._computer = computer
        self._key = key
        self._model = model
        self._is_agent = is_agent
        system = {"role": "system", "content": random_text(system_tokens, system_seed)}
        self._messages: list[dict[str, Any]] = [system]
        self._answer = ""
        self._is_answering = Event()
        self._is_cancelled = False
        self.options: dict[str, Any] = {}
        """Further fields of its requests."""
        self.num_tokens = 0
        """The length of the last prompt."""

    def send(self, num_input: int, num_output: int) -> Turn:
        """Add a message of `num_input` tokens, and wait for the whole answer."""
        self._add_message(random_text(num_input, next(_seeds)))
        return self.regenerate(num_output)

    def send_in_background(self, num_input: int, num_output: int) -> Future[Turn]:
        self._is_answering.clear()
        pool = ThreadPoolExecutor(1)
        turn = pool.submit(self.send, num_input, num_output)
        pool.shutdown(wait=False)  # The request ends with its computer at the latest.
        turn.add_done_callback(lambda _: self._is_answering.set())
        return turn

    def wait_for_first_token(self) -> None:
        """Also returns if the request in the background has failed."""
        self._is_answering.wait(DEADLINE_S)

    def cancel(self) -> None:
        """Hang up at the next token."""
        self._is_cancelled = True

    def regenerate(self, num_output: int) -> Turn:
        """Ask for an answer to the last message."""
        self._is_cancelled = False
        turn = Turn(time.monotonic())
        body = {"model": self._model, "messages": self._messages, "max_tokens": num_output}
        num_answered = 0
        for chunk in self._computer.stream_chat(body | SAMPLING | self.options, self._key):
            for choice in chunk.get("choices", ()):
                delta = choice["delta"]
                if piece := delta.get("content") or delta.get("reasoning_content"):
                    turn.text += piece
                    turn.token_times.append(time.monotonic())
                    self._is_answering.set()
            if usage := chunk.get("usage"):
                num_cached = usage["prompt_tokens_details"]["cached_tokens"]
                turn.num_reread = max(0, self.num_tokens - num_cached)
                self.num_tokens = usage["prompt_tokens"]
                num_answered = usage["completion_tokens"]
            if self._is_cancelled:
                break
        if num_answered != num_output and not self._is_cancelled:
            raise Failure(f"an answer ends after {num_answered} of {num_output} tokens")
        turn.end = time.monotonic()
        self._answer = turn.text
        return turn

    def _add_message(self, text: str) -> None:
        message = {"role": "user", "content": text}
        if len(self._messages) > 1:
            answer: dict[str, Any] = {"role": "assistant", "content": self._answer}
            if self._is_agent:
                call_id = f"call{len(self._messages)}"
                function = {"name": "tool0", "arguments": "{}"}
                answer["tool_calls"] = [{"id": call_id, "type": "function", "function": function}]
                answer |= {"content": "", "reasoning_content": self._answer}
                message |= {"role": "tool", "tool_call_id": call_id}
            self._messages.append(answer)
        self._messages.append(message)


def read_beside_answer(reader: Chat, num_tokens: int, other: Chat) -> tuple[Turn, Turn]:
    """Let `reader` send a prompt while `other` gets a long answer. Return their turns."""
    answer = other.send_in_background(40, LONG_ANSWER_TOKENS)
    other.wait_for_first_token()
    try:
        turn = reader.send(num_tokens, 1)
    finally:
        other.cancel()
    return turn, answer.result(DEADLINE_S)
