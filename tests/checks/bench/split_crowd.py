"""The concurrent users of `scripts/bench llama --split`.

This is a closed loop: each user asks again as soon as it has its answer. Every prompt has other
random words, so neither a prefix cache nor prompt lookup helps, and all servers get the same
requests. Users who began together would stay in step for a long time, so each first sends a short
request with an answer of another length. Those are not measured.
"""

import math
import random
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from statistics import median
from typing import NamedTuple

import trio

from pxd.bench.chat_stream import ChatChunk, ChatServer
from pxd.bench.timed_request import BenchRequest, RequestTiming, send_and_record
from scripts.lib.split_report import CROWD_USERS, Times
from tests.checks.bench.split_servers import LlamaServer, SplitServer
from tests.checks.bench.split_session import TINY, Session, Text, take_turns
from tests.support.errors import BenchError

SAMPLING = {"temperature": 1.0, "top_k": 40, "top_p": 1.0, "min_p": 0, "ignore_eos": True}
MAX_USERS_OF_ONE_KEY = 4
"""A few users are the subagents of one agent. More are divided between two API keys."""
TEMPLATE_TOKENS = 24
"""About so many tokens of a prompt are the chat template and the system prompt."""
PROMPT_TOKEN_COST = 0.35
"""On a CPU, a prompt's token takes about this share of the time of an output token in a batch."""


class CrowdSize(NamedTuple):
    prompt: int
    output: int
    """The mean tokens of a request. They vary by up to 40 %."""
    requests_per_user: int
    min_requests: int
    """How many requests are measured."""


FULL_CROWD = CrowdSize(prompt=200, output=64, requests_per_user=2, min_requests=20)
TINY_CROWD = CrowdSize(prompt=40, output=12, requests_per_user=2, min_requests=0)


@dataclass
class _Exchange:
    """A request, and what has arrived of its response."""

    request: BenchRequest
    prompt_tokens: int
    timing: RequestTiming
    arrivals: list[tuple[float, int]] = field(default_factory=list)
    """The time of each chunk with text, and its number of tokens."""


def time_crowds(
    servers: Mapping[str, SplitServer], text: Text, size: CrowdSize, seed: int
) -> dict[str, Times]:
    """Load the model on each server, and return its figures for each number of users.

    Raises:
        BenchError: A server does not start, or its responses are too short to be timed.
        RequestFailed: A request has failed.
    """

    def run(server: SplitServer) -> Iterator[dict[str, float]]:
        session = Session(server, text, TINY, seed)
        for users in CROWD_USERS:
            if isinstance(server, LlamaServer):
                server.stop()
                server.fit_slots(users)
                session.time_load(server.start)
            elif users == CROWD_USERS[0]:
                session.time_load(server.load)
            yield {}
            figures = trio.run(_Crowd(text, size, users, seed).measure, server)
            yield {f"{key}_{users}": value for key, value in figures.items()}

    return take_turns(servers, {name: run(server) for name, server in servers.items()}, seed)


class _Crowd:
    """One measurement. It lasts from when every user has had a first token, until the last of the
    measured requests has its first token. So the server has its full load throughout."""

    def __init__(self, text: Text, size: CrowdSize, users: int, seed: int) -> None:
        self._text = text
        self._size = size
        self._users = users
        self._dice = random.Random(f"{seed} {users}")
        num_measured = max(size.min_requests, size.requests_per_user * users)
        self._warm_ups = [
            self._make_exchange(0, max(2, size.output * (users - user) // users))
            for user in range(users)
        ]
        self._measured = [self._draw_exchange() for _ in range(num_measured)]
        # These keep up the load until the end. They are made now, as the client shares the cores.
        fillers = [self._draw_exchange() for _ in range(num_measured)]
        self._exchanges = [*self._warm_ups, *self._measured, *fillers]

    def _draw_exchange(self) -> _Exchange:
        prompt_tokens = round(self._size.prompt * self._dice.uniform(0.6, 1.4))
        output_tokens = round(self._size.output * self._dice.uniform(0.6, 1.4))
        return self._make_exchange(prompt_tokens, output_tokens)

    def _make_exchange(self, prompt_tokens: int, output_tokens: int) -> _Exchange:
        dice = self._dice
        story = "Write a story with these words:"
        length = len(self._text.tokenize(story)) + TEMPLATE_TOKENS
        while length < prompt_tokens:
            word = f" {dice.choice(self._text.words)}"
            story += word
            length += self._text.count_appended(word)
        messages = [
            {
                "role": "system",
                "content": f"{dice.choice(self._text.words)} {dice.randrange(1000)}",
            },
            {"role": "user", "content": story},
        ]
        fields = SAMPLING | {"seed": dice.randrange(1 << 30)}
        request = BenchRequest(messages=messages, max_tokens=output_tokens, fields=fields)
        return _Exchange(request, length, RequestTiming(max_tokens=output_tokens))

    async def measure(self, server: SplitServer) -> dict[str, float]:
        """Return output tokens per second, and the seconds to a first token and for each other."""
        unsent = iter(self._exchanges)

        def on_chunk(exchange: _Exchange, chunk: ChatChunk) -> None:
            if num_tokens := self._text.count_tokens(chunk):
                exchange.arrivals.append((time.monotonic(), num_tokens))
                if all(measured.arrivals for measured in self._measured):
                    nursery.cancel_scope.cancel()

        async def ask_repeatedly(user: int) -> None:
            is_guest = self._users > MAX_USERS_OF_ONE_KEY and user % 2
            headers = {"Authorization": f"Bearer {server.guest_key}"} if is_guest else {}
            url = server.urls[user % len(server.urls)]
            api = ChatServer(url, headers=headers, supports_extensions=False)
            for exchange in unsent:
                receive = partial(on_chunk, exchange)
                await send_and_record(api, exchange.request, exchange.timing, on_chunk=receive)

        try:
            async with trio.open_nursery() as nursery:
                for user in range(self._users):
                    nursery.start_soon(ask_repeatedly, user)
        except ExceptionGroup as group:
            # A server that fails does so for many users at once, and one error says it all.
            raise group.exceptions[0] from group
        return self._summarize()

    def _summarize(self) -> dict[str, float]:
        if not all(exchange.arrivals for exchange in self._measured):
            raise BenchError("a response had no text")
        start = max(warm_up.arrivals[0][0] for warm_up in self._warm_ups if warm_up.arrivals)
        end = max(exchange.arrivals[0][0] for exchange in self._measured)
        begun = [exchange for exchange in self._exchanges if exchange.arrivals]
        num_read = sum(ex.prompt_tokens for ex in begun if ex.arrivals[0][0] > start)
        num_written = sum(count for ex in begun for at, count in ex.arrivals if at > start)
        # The measurement may end just before or just after many prompts. So prompts count too, and
        # the sum is converted back into the output tokens of average requests.
        work = num_written + PROMPT_TOKEN_COST * num_read
        work_per_output_token = 1 + PROMPT_TOKEN_COST * self._size.prompt / self._size.output
        waits = sorted(ex.arrivals[0][0] - ex.timing.sent_at for ex in self._measured)
        ended = [ex.timing for ex in self._measured if ex.timing.state == "completed"]
        return {
            "throughput": work / work_per_output_token / (end - start),
            "ttft": median(waits),
            "ttft95": waits[math.ceil(0.95 * len(waits)) - 1],
            "tpot": median(timing.tpot_s for timing in ended if timing.tpot_s),
        }
