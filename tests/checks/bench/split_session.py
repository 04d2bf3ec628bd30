"""The session of `scripts/bench llama --split`: a load, a chat, a guest, a restart, new chats."""

import bisect
import re
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import redirect_stderr
from dataclasses import replace
from functools import partial
from io import StringIO
from itertools import cycle, islice, pairwise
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
from tests.checks.bench.split_servers import (
    API_URL,
    LOAD_TIMEOUT_S,
    PxdServer,
    RpcServer,
    SplitServer,
)
from tests.support.errors import BenchError

# The servers' defaults differ. With `ignore_eos`, their conversations stay equally long.
SAMPLING = {"temperature": 0.7, "top_k": 20, "top_p": 0.8, "min_p": 0, "ignore_eos": True}
QUESTIONS = (
    ("Why does that matter? Explain it at length.", "What could go wrong? Describe several cases."),
    ("Give a long example of that.", "Now explain it to a child, as a story."),
)
"""Those after each passage."""
NEW_CHATS = ("Who may use this?", "Name one rule that matters here.")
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
    long_prompt: int
    """0 for none."""


FULL = Lengths(passage=600, beside_guest=200, reply=8, prose=64, edit=140, long_prompt=4000)
TINY = Lengths(passage=20, beside_guest=20, reply=2, prose=8, edit=8, long_prompt=40)


class Text:
    """What the user pastes, measured with the model's tokenizer. It repeats if it is too short."""

    def __init__(self, path: Path, model: Path) -> None:
        from llama_cpp import Llama

        with redirect_stderr(StringIO()):  # It warns of a context that is never used.
            self._tokenizer = Llama(str(model), vocab_only=True, verbose=False)
        text = path.read_text(errors="ignore")
        self.words = sorted(set(text.lower().split()))
        self._tokens = self.tokenize(re.sub(r" +", " ", text))
        if not self.words:
            raise BenchError(f"{path} is empty")

    def tokenize(self, text: str) -> list[int]:
        return self._tokenizer.tokenize(text.encode(), add_bos=False)

    def count_tokens(self, chunk: ChatChunk) -> int:
        """Return the tokens in a chunk of a response, which may have several."""
        return self.count_appended(_get_text(chunk))

    def count_appended(self, text: str) -> int:
        """Return the tokens that `text` adds to a longer one."""
        if not text:
            return 0
        # SentencePiece puts a space before a text, which would count as a token of every piece.
        return max(1, len(self.tokenize(f"\n{text}")) - len(self.tokenize("\n")))

    def cut(self, start: int, num_tokens: int) -> str:
        tokens = list(islice(cycle(self._tokens), start, start + num_tokens))
        return self._tokenizer.detokenize(tokens).decode(errors="ignore")


def time_sessions(
    servers: Mapping[str, SplitServer], text: Text, lengths: Lengths, seed: int
) -> dict[str, Times]:
    """Run a session on each server, and return its figures."""
    sessions = {name: Session(servers[name], text, lengths, seed).run() for name in servers}
    return take_turns(servers, sessions, seed)


def take_turns(
    servers: Mapping[str, SplitServer], steps: Mapping[str, Iterator[dict[str, float]]], seed: int
) -> dict[str, Times]:
    """Run each server's steps in its network namespace, and collect the figures that they yield.
    The servers take turns at each step, as the host's speed drifts."""
    times: dict[str, Times] = {name: {} for name in servers}
    order = deque(servers)
    order.rotate(seed)
    names = list(servers)  # pxd loads first, as the others need the size of its KV pool.
    while True:
        for name in names:
            _wait_for_idle_cores()
            servers[name].kv_tokens = servers[name].kv_tokens or servers["pxd"].kv_tokens
            with servers[name].machines[0].host.entered():
                step = next(steps[name], None)
            if step is None:
                return times
            for row, value in step.items():
                say(f"  {ROWS[row].title}, {name}: {ROWS[row].format(value)}")
                times[name].setdefault(row, []).append(round(value, 5))
        order.rotate()
        names = list(order)


def _wait_for_idle_cores() -> None:
    """What a server does after its response, such as saving KV, must not slow down the next."""
    deadline = time.monotonic() + MAX_PAUSE_S
    while time.monotonic() < deadline:
        if max(psutil.cpu_percent(0.2, percpu=True)) < IDLE_PERCENT:
            return


class Session:
    """Runs in the server's network namespace. Raises `BenchError` and `RequestFailed`."""

    def __init__(self, server: SplitServer, text: Text, lengths: Lengths, seed: int) -> None:
        self._server = server
        self._text = text
        self._num_pasted = 0
        self._lengths = lengths
        self._fields = {**SAMPLING, "seed": seed}
        self._api = ChatServer(API_URL, supports_extensions=False)
        self._history: Messages = []

    def run(self) -> Iterator[dict[str, float]]:
        """Yield the results of each step by row. The server is idle between steps."""
        load_s = self.time_load(self._server.load)
        if isinstance(self._server, PxdServer):
            self._server.kv_tokens = self._server.read_kv_tokens()
        yield {"load": load_s}
        essay = "Write a long essay on how bread is made."
        yield {"prose": self._time_token(essay, self._lengths.prose)}
        code = Path(bisect.__file__).read_text()[:900].rpartition("\n")[0]
        task = "Rewrite this whole file with `insert` renamed to `item`. Change nothing else."
        edit = f"```python\n{code}\n```\n{task}"
        yield {"edit": self._time_token(edit, self._lengths.edit, temperature=0)}
        for questions in QUESTIONS:
            yield {"passage": self._time_first_token(self._quote(self._lengths.passage))}
            for question in questions:
                yield {"question": self._time_first_token(question)}
        # The stories differ, or the first would provide drafts for the second.
        yield trio.run(self._time_beside_guest, self._lengths.beside_guest, "a fox")
        beside_guest = trio.run(self._time_beside_guest, self._lengths.passage, "a sailor")
        restore_chat = self._server.save_chat()
        self._server.stop()
        yield {f"{row}_600": value for row, value in beside_guest.items()}
        restart_s = self.time_load(self._server.start)
        yield {"restart": restart_s, "resume": self._time_resume(restore_chat)}
        yield from self._run_new_chats()

    def _run_new_chats(self) -> Iterator[dict[str, float]]:
        system = {"role": "system", "content": self._text.cut(0, self._lengths.passage)}
        self._history = [system]
        trio.run(self._take_turn, "Hello")
        yield {}
        for question in NEW_CHATS:
            self._history = [system]
            yield {"new_chat": self._time_first_token(question)}
        if self._lengths.long_prompt:
            self._history = []
            # With its own first words, it shares no passage with a cached chat.
            message = f"Here is a long one. {self._quote(self._lengths.long_prompt)}"
            yield {"long_prompt": self._time_first_token(message)}

    def _quote(self, num_tokens: int) -> str:
        """Return a message with the next part of the text."""
        part = self._text.cut(self._num_pasted, num_tokens)
        self._num_pasted += num_tokens
        return f"Read this:\n\n{part}\n\nExplain in detail, in your own words, what it says."

    def _time_resume(self, restore_chat: Callable[[], object]) -> float:
        """Restoring counts, since pxd also reads its KV from disk during this turn."""
        start = time.monotonic()
        restore_chat()
        turn = trio.run(self._take_turn, "Summarize all of that.")
        is_cached = (turn.cached_tokens or 0) > (turn.prompt_tokens or 0) / 2
        if isinstance(self._server, RpcServer) and not is_cached:
            raise BenchError("llama-server did not use its restored slot, which would favor pxd")
        return turn.sent_at - start + _require(turn.ttft_s)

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
        say(f"    {timing.cached_tokens or 0} of {timing.prompt_tokens} prompt tokens were cached")
        reply = "".join(map(_get_text, chunks))
        self._history.append({"role": "assistant", "content": reply})
        return timing

    async def _time_beside_guest(self, num_tokens: int, hero: str) -> dict[str, float]:
        """The guest's response runs for all of the owner's turn."""
        api = replace(self._api, headers={"Authorization": f"Bearer {self._server.guest_key}"})
        message = self._quote(num_tokens)
        story = self._build_request(user_message(f"Tell a long story of {hero}."), MAX_GUEST_TOKENS)
        guest = RequestTiming(max_tokens=MAX_GUEST_TOKENS)
        has_begun = trio.Event()
        pieces: list[str] = []

        def on_chunk(chunk: ChatChunk) -> None:
            pieces.append(_get_text(chunk))
            if guest.chunk_times or guest.finish_reason:
                has_begun.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(send_and_record, api, story, guest, on_chunk=on_chunk))
            await has_begun.wait()
            pieces.clear()
            owner = await self._take_turn(message)
            nursery.cancel_scope.cancel()
        if guest.finish_reason:
            raise BenchError("the guest's response ended before the owner's turn did")
        pauses = (end - start for start, end in pairwise([*guest.chunk_times, guest.ended_at]))
        # A cancelled response has no usage, and a chunk may hold several tokens.
        guest_tokens = self._text.tokenize("".join(pieces))
        owner_s = owner.ended_at - owner.sent_at
        return {"owner": owner_s, "pause": max(pauses), "guest": len(guest_tokens)}


def _get_text(chunk: ChatChunk) -> str:
    return (chunk.choices[0].delta.content or "") if chunk.choices else ""


def _require(seconds: float | None) -> float:
    if seconds is None:
        raise BenchError("a response had too little text to be timed")
    return seconds
