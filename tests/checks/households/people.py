"""The clients of a household: the owner's coding agent, and a guest."""

from collections.abc import Iterable, Iterator
from itertools import count
from typing import NamedTuple

from pxd.bench.agent_session import SYSTEM_PROMPT, Turn, write_session
from tests.checks.households.computer import Computer, Failure
from tests.simulated_card.shapes import random_text

ANSWER_TOKENS = 16
"""Real answers are longer, and so are those in the history. Decoding them would only take time."""
CHARS_PER_TOKEN = 1.21
"""Python code has about this many in a stand-in's vocabulary."""
TOOLS = [
    {
        "type": "function",
        "function": {
            "name": "read_file",
            "description": "Read a file of the project.",
            "parameters": {"type": "object", "properties": {"path": {"type": "string"}}},
        },
    }
]


class TurnUsage(NamedTuple):
    num_new_tokens: int
    """How much the prompt has grown since the previous turn."""
    num_uncached_tokens: int


class Conversation:
    """A scripted chat through one computer's API."""

    def __init__(
        self, computer: Computer, key: str, turns: Iterable[Turn], **fields: object
    ) -> None:
        """`fields` are added to the body of each request."""
        self._computer = computer
        self._key = key
        self._turns = iter(turns)
        self._fields = fields
        self._messages = [{"role": "system", "content": SYSTEM_PROMPT}]
        self.num_tokens = 0

    def send_next_turn(self) -> TurnUsage:
        """Send the next message, and wait for its whole answer. Raises `Failure`."""
        turn = next(self._turns)
        self._messages.append({"role": "user", "content": turn.message})
        body = {"messages": self._messages, "max_tokens": ANSWER_TOKENS, **self._fields}
        usage = self._computer.request("/v1/chat/completions", body, self._key)["usage"]
        if usage["completion_tokens"] != ANSWER_TOKENS:
            raise Failure(f"an answer ends after {usage['completion_tokens']} tokens")
        self._messages.append({"role": "assistant", "content": turn.answer})
        num_new_tokens = usage["prompt_tokens"] - self.num_tokens
        self.num_tokens = usage["prompt_tokens"]
        num_cached_tokens = usage["prompt_tokens_details"]["cached_tokens"]
        return TurnUsage(num_new_tokens, self.num_tokens - num_cached_tokens)


def coding_agent(computer: Computer, model: str) -> Conversation:
    """Return the session of `pxd bench agent`, with more rounds than an afternoon needs."""
    key = computer.pxd_json("key", "create", "agent")["key"]
    turns = write_session(1 << 17, CHARS_PER_TOKEN, max_rounds=16)
    return Conversation(computer, key, turns, model=model, tools=TOOLS)


def guest(computer: Computer, model: str) -> Conversation:
    """Return an endless chat of short messages, with a key that cannot load models."""
    key = computer.pxd_json("key", "create", "guest", "--no-load")["key"]
    return Conversation(computer, key, _small_talk(), model=model)


def _small_talk() -> Iterator[Turn]:
    for seed in count():
        yield Turn("read", random_text(40, seed), random_text(40, -seed), ANSWER_TOKENS)
