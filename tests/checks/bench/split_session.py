"""The session of `scripts/bench llama --split`: a load, a chat, a guest, and a restart."""

import bisect
import re
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import redirect_stderr
from dataclasses import replace
from functools import partial
from io import StringIO
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import psutil
import trio

from pxd.bench.chat_stream import ChatChunk, ChatServer, ErrorResponse, ServerUnreachable
from pxd.bench.timed_request import (
    BenchRequest,
    RequestTiming,
    send_and_record,
    time_request,
    user_message,
)
from scripts.lib.split_report import ROWS, Times
from tests.checks.bench.bench import say
from tests.checks.bench.split_servers import API_URL, LOAD_TIMEOUT_S, SplitServer
from tests.support.errors import BenchError

# The servers' defaults differ. With `ignore_eos`, their conversations stay equally long.
SAMPLING = {"temperature": 0.7, "top_k": 20, "top_p": 0.8, "min_p": 0, "ignore_eos": True}
QUESTIONS = (
    ("Why does that matter? Explain it at length.", "What could go wrong? Describe several cases."),
    ("Give a long example of that.", "Now explain it to a child, as a story."),
)
"""Those after each passage. pxd's time depends on where in a block the conversation ends."""
MAX_GUEST_TOKENS = 4000
MAX_PAUSE_S = 3.0
IDLE_PERCENT = 20  # of one core

Messages = list[dict[str, str]]


class Lengths(NamedTuple):
    """In tokens."""

    passage: int
    beside_guest: int
    reply: int
    prose: int
    edit: int


FULL = Lengths(passage=600, beside_guest=200, reply=8, prose=64, edit=140)
TINY = Lengths(passage=20, beside_guest=20, reply=2, prose=8, edit=8)


def cut_passages(text: Path, model: Path, lengths: Lengths) -> list[str]:
    """Return the messages that quote `text`. The last is for the turn beside a guest."""
    from llama_cpp import Llama

    with redirect_stderr(StringIO()):  # It warns of a context that is never used.
        tokenizer = Llama(str(model), vocab_only=True, verbose=False)
    tokens = tokenizer.tokenize(re.sub(rb" +", b" ", text.read_bytes()), add_bos=False)
    starts = [index * lengths.passage for index in range(len(QUESTIONS) + 1)]
    needed = starts[-1] + lengths.beside_guest
    if len(tokens) < needed:
        raise BenchError(f"{text} has {len(tokens):,} tokens; name a --text of at least {needed:,}")
    parts = (tokenizer.detokenize(tokens[start:end]) for start, end in pairwise([*starts, needed]))
    task = "Explain in detail, in your own words, what it says."
    return [f"Read this:\n\n{part.decode(errors='ignore')}\n\n{task}" for part in parts]


def time_sessions(
    servers: Mapping[str, SplitServer], passages: Sequence[str], lengths: Lengths, seed: int
) -> dict[str, Times]:
    """Run a session on each server. They take turns at each step, as the host's speed drifts."""
    sessions = {name: Session(servers[name], lengths, seed).run(passages) for name in servers}
    times: dict[str, Times] = {name: {} for name in servers}
    order = deque(servers)
    order.rotate(seed)
    while True:
        for name in order:
            _wait_for_idle_cores()
            with servers[name].machines[0].host.entered():
                step = next(sessions[name], None)
            if step is None:
                return times
            for row, seconds in step.items():
                say(f"  {ROWS[row].title}, {name}: {ROWS[row].format(seconds)}")
                times[name].setdefault(row, []).append(round(seconds, 5))
        order.rotate()


def _wait_for_idle_cores() -> None:
    """What a server does after its response, such as saving KV, must not slow down the next."""
    deadline = time.monotonic() + MAX_PAUSE_S
    while time.monotonic() < deadline:
        if max(psutil.cpu_percent(0.2, percpu=True)) < IDLE_PERCENT:
            return


class Session:
    """Runs in the server's network namespace. Raises `BenchError` and `RequestFailed`."""

    def __init__(self, server: SplitServer, lengths: Lengths, seed: int) -> None:
        self._server = server
        self._lengths = lengths
        self._fields = {**SAMPLING, "seed": seed}
        self._api = ChatServer(API_URL, supports_extensions=False)
        self._history: Messages = []

    def run(self, passages: Sequence[str]) -> Iterator[dict[str, float]]:
        """Yield the seconds of each step by row. The server is idle between steps."""
        yield {"load": self.time_load(self._server.load)}
        essay = "Write a long essay on how bread is made."
        yield {"prose": self._time_token(essay, self._lengths.prose)}
        code = Path(bisect.__file__).read_text()[:900].rpartition("\n")[0]
        task = "Rewrite this whole file with `insert` renamed to `item`. Change nothing else."
        edit = f"```python\n{code}\n```\n{task}"
        yield {"edit": self._time_token(edit, self._lengths.edit, temperature=0)}
        for passage, questions in zip(passages[:-1], QUESTIONS, strict=True):
            yield {"passage": self._time_first_token(passage)}
            for question in questions:
                yield {"question": self._time_first_token(question)}
        beside_guest = trio.run(self._time_beside_guest, passages[-1])
        self._server.stop()
        yield beside_guest
        restart_s = self.time_load(self._server.start)
        resume_s = self._time_first_token("Summarize all of that.")
        self._server.stop()
        yield {"restart": restart_s, "resume": resume_s}

    def time_load(self, begin: Callable[[], None]) -> float:
        """Return the seconds from `begin` to a first token."""
        request = self._build_request(user_message("Hello"), 1)

        def greet() -> RequestTiming | None:
            try:
                return trio.run(time_request, self._api, request)
            except ServerUnreachable:
                return None
            except ErrorResponse as error:
                if error.status != 503:
                    raise
                return None

        start = time.monotonic()
        begin()
        return self._server.programs[-1].wait_for(greet, "loading", LOAD_TIMEOUT_S).ended_at - start

    def _build_request(self, messages: Messages, tokens: int, **fields: float) -> BenchRequest:
        return BenchRequest(messages=messages, max_tokens=tokens, fields=self._fields | fields)

    def _time_token(self, prompt: str, tokens: int, **fields: float) -> float:
        request = self._build_request(user_message(prompt), tokens, **fields)
        return _require(trio.run(time_request, self._api, request).tpot_s)

    def _time_first_token(self, message: str) -> float:
        return _require(trio.run(self._take_turn, message).ttft_s)

    async def _take_turn(self, message: str) -> RequestTiming:
        self._history += user_message(message)
        request = self._build_request(self._history, self._lengths.reply)
        chunks: list[ChatChunk] = []
        timing = await time_request(self._api, request, on_chunk=chunks.append)
        reply = "".join(chunk.choices[0].delta.content or "" for chunk in chunks if chunk.choices)
        self._history.append({"role": "assistant", "content": reply})
        return timing

    async def _time_beside_guest(self, message: str) -> dict[str, float]:
        """The guest's response runs for all of the owner's turn."""
        api = replace(self._api, headers={"Authorization": f"Bearer {self._server.guest_key}"})
        story = self._build_request(user_message("Tell a long story of a fox."), MAX_GUEST_TOKENS)
        guest = RequestTiming(max_tokens=MAX_GUEST_TOKENS)
        has_begun = trio.Event()

        def on_chunk(_: ChatChunk) -> None:
            if guest.chunk_times or guest.finish_reason:
                has_begun.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(send_and_record, api, story, guest, on_chunk=on_chunk))
            await has_begun.wait()
            owner = await self._take_turn(message)
            nursery.cancel_scope.cancel()
        if guest.finish_reason:
            raise BenchError("the guest's response ended before the owner's turn did")
        pauses = (end - start for start, end in pairwise([*guest.chunk_times, guest.ended_at]))
        return {"owner": owner.ended_at - owner.sent_at, "pause": max(pauses)}


def _require(seconds: float | None) -> float:
    if seconds is None:
        raise BenchError("a response had too little text to be timed")
    return seconds
