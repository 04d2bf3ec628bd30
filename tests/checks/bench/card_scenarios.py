"""What coding agents and a guest ask of a server on priced cards. Each scenario yields its rows."""

import itertools
import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Any

import httpx

from pxd.planning.session import PROMPT_TOKENS, TURN_INPUT_TOKENS, TURN_OUTPUT_TOKENS
from tests.checks.bench.card_servers import KEYS, MODEL, Server, card_seconds
from tests.checks.bench.errors import BenchError
from tests.checks.fault_injection.testbed import HTTP_PORT
from tests.simulated_card.card import Pass
from tests.simulated_card.shapes import random_text

Rows = Iterator[tuple[str, str]]

TIMEOUT_S = 600
SAMPLING = {"temperature": 0.6, "top_k": 20, "top_p": 0.95, "min_p": 0}
"""What Qwen recommends."""
NUM_TURNS = 3

_seeds = itertools.count(1)


class Chat:
    """An agent's conversation: a task, and then tool results."""

    def __init__(self, server: Server, key: str = "agent", system_tokens: int = 20) -> None:
        self._server = server
        self._key = server.keys[key]
        system = {"role": "system", "content": random_text(system_tokens)}
        self._messages: list[dict[str, Any]] = [system]
        self.token_times: list[float] = []
        """When each piece of the latest answer arrived."""
        self.is_answering = threading.Event()
        self.is_cancelled = False

    def send(self, num_input: int, num_output: int) -> list[Pass]:
        """Take a turn, and return the passes until its first token. Raises `BenchError`."""
        self._add_message(random_text(num_input, next(_seeds)))
        self.token_times = []
        text = ""
        start = time.monotonic()
        for piece in self._stream(num_output):
            text += piece
            self.token_times.append(time.monotonic())
            self.is_answering.set()
        self._messages.append({"role": "assistant", "content": "ok", "reasoning_content": text})
        return self._server.passes(start, min(self.token_times, default=time.monotonic()))

    def _add_message(self, text: str) -> None:
        if len(self._messages) == 1:
            self._messages.append({"role": "user", "content": text})
            return
        call_id = f"call{len(self._messages)}"
        function = {"name": "tool0", "arguments": "{}"}
        self._messages[-1]["tool_calls"] = [
            {"id": call_id, "type": "function", "function": function}
        ]
        self._messages.append({"role": "tool", "tool_call_id": call_id, "content": text})

    def _stream(self, max_tokens: int) -> Iterator[str]:
        body = {"model": MODEL, "messages": self._messages, "max_tokens": max_tokens}
        request = httpx.stream(
            "POST",
            f"http://127.0.0.1:{HTTP_PORT}/v1/chat/completions",
            json={**body, **SAMPLING, "stream": True},
            headers={"Authorization": f"Bearer {self._key}"},
            timeout=TIMEOUT_S,
            trust_env=False,
            verify=False,  # Loading certificates would count towards the first token.
        )
        with self._server.computers[0].host.entered(), request as response:
            if response.is_error:
                raise BenchError(f"status {response.status_code}: {response.read().decode()}")
            for line in response.iter_lines():
                event = json.loads(line.removeprefix("data:")) if line.startswith("data: {") else {}
                if "error" in event:
                    raise BenchError(str(event["error"]))
                for choice in event.get("choices", ()):
                    delta = choice["delta"]
                    if piece := delta.get("content") or delta.get("reasoning_content"):
                        yield piece
                        if self.is_cancelled:
                            return


def _format_seconds(passes: list[Pass]) -> str:
    return f"{card_seconds(passes):.2f}"


def _format_sizes(passes: list[Pass]) -> str:
    sizes = [one.tokens for one in passes if one.tokens > 1]
    return " ".join(map(str, sizes)) if len(sizes) < 6 else f"{len(sizes)} of {median(sizes):.0f}"


def prompt(server: Server, tokens: int = PROMPT_TOKENS) -> Rows:
    """A cold prompt, and two ordinary turns."""
    chat = Chat(server, system_tokens=tokens // 2)
    cold = chat.send(tokens // 2, TURN_OUTPUT_TOKENS)
    yield f"a cold prompt of {tokens:,} tokens", _format_seconds(cold)
    yield "  the prompt's passes", _format_sizes(cold)
    chat.send(TURN_INPUT_TOKENS, TURN_OUTPUT_TOKENS)
    turn = chat.send(TURN_INPUT_TOKENS, TURN_OUTPUT_TOKENS)
    yield "the first token of an ordinary turn", _format_seconds(turn)
    yield "  the turn's passes", _format_sizes(turn)


def guest(server: Server, tokens: int = 4000) -> Rows:
    """An agent reads a file: alone, beside an answer for its own key, and beside a guest's."""
    Chat(server).send(tokens, 40)  # so that the server has timings
    yield f"{tokens:,} tokens alone", _format_seconds(Chat(server).send(tokens, 1))
    passes, _ = _read_beside_answer(server, tokens, "agent")
    yield "  beside an answer for the same key", _format_seconds(passes)
    passes, pause_s = _read_beside_answer(server, tokens, "guest")
    yield "  beside a guest's answer", _format_seconds(passes)
    yield "  that guest's longest pause, on the clock", f"{pause_s:.2f}"


def _read_beside_answer(server: Server, tokens: int, key: str) -> tuple[list[Pass], float]:
    """Return the passes until a prompt is read, and the seconds of the answer's longest pause."""
    other = Chat(server, key)
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(other.send, 40, 1500)
        answer.add_done_callback(lambda _: other.is_answering.set())
        other.is_answering.wait(TIMEOUT_S)
        try:
            passes = Chat(server).send(tokens, 1)
        finally:
            other.is_cancelled = True
        answer.result()
    return passes, max(end - start for start, end in itertools.pairwise(other.token_times))


def agents(server: Server, count: int = 4, tokens: int = PROMPT_TOKENS, num_keys: int = 2) -> Rows:
    """Agents, whose first prompts are already read, take ordinary turns all at once."""
    keys = itertools.cycle(KEYS[:num_keys])
    system_tokens = min(4000, tokens // 2)
    chats = [Chat(server, next(keys), system_tokens) for _ in range(count)]
    with server.hurried():
        for chat in chats:
            chat.send(tokens - system_tokens, 2)
    for _ in range(3):
        chats[-1].send(TURN_INPUT_TOKENS, 20)  # The server's timings recover from the hurry.

    def work(index: int) -> None:
        for turn in range(NUM_TURNS):
            num_halves = 1 + (index + turn) % 3
            chats[index].send(TURN_INPUT_TOKENS, TURN_OUTPUT_TOKENS * num_halves // 2)

    start = time.monotonic()
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(work, range(count)))
    end = time.monotonic()
    title = f"{count} agents of {tokens:,} tokens, {count * NUM_TURNS} turns"
    passes = server.passes(start, end)
    yield title, _format_seconds(passes)
    yield "  tokens computed", f"{sum(one.tokens for one in passes):,}"
    yield "  on the clock", f"{end - start:.0f}"
