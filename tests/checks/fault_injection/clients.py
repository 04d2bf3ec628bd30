"""Clients that stream one completion after the other, and check each against the expected one."""

import random
from collections.abc import Callable, Collection, Mapping, Sequence

import msgspec
import trio

from pxd.bench.chat_stream import (
    ChatChunk,
    ChatServer,
    ConnectionBroke,
    ErrorResponse,
    ServerUnreachable,
    stream_chat,
)
from tests.checks.fault_injection.cluster import Cluster, Node
from tests.checks.fault_injection.questions import Completion, Question
from tests.checks.fault_injection.tally import GAP_S, Ending, Outcome, RequestTrace, Tally, Waits
from tests.support.errors import BenchError

REFERENCE_TIMEOUT_S = 600.0
"""How long an undisturbed node may take for a completion."""

GRACE_S = 40.0
"""Added to a request's timeout: a frozen node needs this long to report that it has expired."""

THINK_S = (0.0, 0.2)
AFTER_ERROR_S = 1.0
NOBODY_S = 0.5
REFUSED_S = 2.0
"""A node that is stopping finishes its requests, and refuses new ones within this time."""
EXPECTED_ERRORS = {
    429: ("overloaded",),
    502: ("generation_failed",),
    503: ("not_ready", "cannot_load"),
    504: ("deadline_exceeded",),
}
"""The errors that a client may get from a failing cluster. None is the client's fault."""

BROKEN = (ServerUnreachable, ConnectionBroke)


class _Error(msgspec.Struct):
    message: str
    code: str | None = None


class _Envelope(msgspec.Struct):
    error: _Error


class StreamedCompletion:
    """Collects one completion's chunks and their timing."""

    def __init__(self) -> None:
        self.id = ""
        self.text = ""
        self.tokens = 0
        self.finish = ""
        self.waits = Waits()
        self.gaps: list[tuple[float, float]] = []
        self._last = trio.current_time()

    def add(self, chunk: ChatChunk) -> None:
        self.id = self.id or chunk.id or ""
        if chunk.usage:
            self.tokens = chunk.usage.completion_tokens
        for choice in chunk.choices or ():
            self.finish = choice.finish_reason or self.finish
            if choice.delta.content:
                self._piece(choice.delta.content)

    def _piece(self, text: str) -> None:
        now = trio.current_time()
        if self.text:
            self.waits.pause(now - self._last, now)
        else:
            self.waits.first = now - self._last
        self.text += text
        self.note_gap()

    def note_gap(self) -> None:
        """Record the wait that has just ended, if it was long."""
        now = trio.current_time()
        if now - self._last > GAP_S:
            self.gaps.append((self._last, now))
        self._last = now

    def completion(self) -> Completion:
        return Completion(text=self.text, tokens=self.tokens, finish=self.finish)


async def ask(node: Node, question: Question, stream: StreamedCompletion) -> bool:
    """Stream a completion into `stream`; returns whether it ended with [DONE].

    Raises `ErrorResponse` and any of `BROKEN`.
    """
    return await stream_chat(ChatServer(f"http://{node.env.http}/v1"), question.body(), stream.add)


async def expected_completions(
    node: Node, questions: Sequence[Question], clients: int
) -> dict[Question, Completion]:
    """Get the reference completions, one after the other, from an undisturbed node.

    Each question's timeout is extended by what it would wait behind `clients` others.
    """
    expected = {}
    for question in questions:
        began = trio.current_time()
        stream = StreamedCompletion()
        unhurried = msgspec.structs.replace(question, timeout=REFERENCE_TIMEOUT_S)
        if not await ask(node, unhurried, stream) or not stream.text:
            raise BenchError(f"{node.name} did not answer {question.text!r}")
        timeout = question.timeout + clients * (trio.current_time() - began)
        expected[msgspec.structs.replace(question, timeout=timeout)] = stream.completion()
    return expected


class Clients:
    """All clients together. Each has a preferred node, and falls back to another if that is
    down."""

    def __init__(
        self,
        cluster: Cluster,
        expected: Mapping[Question, Completion],
        seed: int,
        began: float,
        keep: Callable[[RequestTrace], None] = lambda _: None,
    ) -> None:
        """`keep` is called with each request that a node accepted."""
        self.tally = Tally()
        self.over = trio.Event()
        self._cluster = cluster
        self._expected = expected
        self._seed = seed
        self._began = began
        self._keep = keep

    async def run(self, number: int) -> None:
        """Send requests until `over` is set, and finish the last one."""
        rng = random.Random(f"pxd chaos client {self._seed} {number}")
        nodes = self._cluster.nodes
        indices = [(number + step) % len(nodes) for step in range(len(nodes))]
        while not self.over.is_set():
            question = rng.choice(list(self._expected))
            pause = await self._ask_any([nodes[index] for index in indices], number, question)
            with trio.move_on_after(pause or rng.uniform(*THINK_S)):
                await self.over.wait()

    async def _ask_any(self, nodes: Sequence[Node], number: int, question: Question) -> float:
        """Ask the first node that takes the connection; returns how long to wait afterwards."""
        for index, node in enumerate(nodes):
            request = _Request(node, question, self._expected[question])
            await request.run()
            if request.outcome is None:
                continue
            self.tally.sent += 1
            self.tally.elsewhere += index > 0
            ending = Ending(
                at=round(trio.current_time() - self._began, 1),
                client=number,
                node=node.name,
                question=f"{question.text} seed {question.seed}",
                outcome=request.outcome,
                why=request.why,
            )
            self.tally.add(ending, request.stream.waits, self._began)
            self._keep(request.trace(request.outcome))
            return 0.0 if request.outcome == "finished" else AFTER_ERROR_S
        return NOBODY_S


class _Request:
    """One question to one node. `outcome` stays None if the node was down or stopping."""

    def __init__(self, node: Node, question: Question, expected: Completion) -> None:
        self.stream = StreamedCompletion()
        self.outcome: Outcome | None = None
        self.why = ""
        self._node = node
        self._question = question
        self._expected = expected
        self._sent = trio.current_time()

    def trace(self, outcome: Outcome) -> RequestTrace:
        return RequestTrace(
            id=self.stream.id,
            node=self._node.name,
            sent=self._sent,
            ended=trio.current_time(),
            timeout=self._question.timeout,
            gaps=self.stream.gaps,
            outcome=outcome,
            why=self.why,
        )

    async def run(self) -> None:
        incarnation, began, expected = self._node.incarnation, self._sent, self._node.responsive
        complete = False
        timeout = self._question.timeout + GRACE_S
        with trio.move_on_after(timeout) as limit:
            try:
                complete = await ask(self._node, self._question, self.stream)
            except ErrorResponse as error:
                if error.status == 200:
                    any_code = [code for codes in EXPECTED_ERRORS.values() for code in codes]
                    self._error("in the stream, ", error.body, any_code)
                else:
                    proper = EXPECTED_ERRORS.get(error.status, ())
                    self._error(f"{error.status} ", error.body, proper)
            except BROKEN as error:
                gone = not self._node.responsive or self._node.incarnation != incarnation
                self._broken(error, expected=expected, gone=gone)
            else:
                self._ended(complete)
        if limit.cancelled_caught:
            self.outcome, self.why = "lost", f"no end within {timeout:g} s"
        self.stream.note_gap()
        self.stream.waits.frozen = self._node.was_frozen(began, trio.current_time())
        self._check_beginning()

    def _ended(self, complete: bool) -> None:
        found, expected = self.stream.completion(), self._expected
        if not complete:
            self.outcome, self.why = "lost", f"no [DONE] after {found.text!r}"
        elif found == expected:
            self.outcome = "finished"
        else:
            self.outcome, self.why = "wrong", f"{found} instead of {expected}"

    def _error(self, where: str, body: bytes, proper: Collection[str]) -> None:
        try:
            found = msgspec.json.decode(body, type=_Envelope).error
        except msgspec.MsgspecError:
            self.outcome, self.why = "wrong", f"{where}not an error object: {body[:300]!r}"
            return
        is_prompt = trio.current_time() < self._sent + REFUSED_S and not self.stream.id
        if is_prompt and "use another machine" in found.message and not self._node.responsive:
            return
        if found.code in proper:
            self.outcome, self.why = "error", f"{where}{found.code}"
        else:
            self.outcome, self.why = "wrong", f"{where}{found.code}: {found.message}"

    def _broken(self, error: Exception, *, expected: bool, gone: bool) -> None:
        if isinstance(error, ServerUnreachable) and not (expected and not gone):
            # The node was down.
            return
        self.outcome = "cut" if gone else "lost"
        self.why = "the connection to its own node broke" if gone else f"{error!r}"

    def _check_beginning(self) -> None:
        """However it ended: what came before the end must be right."""
        if self.outcome != "wrong" and not self._expected.text.startswith(self.stream.text):
            self.outcome = "wrong"
            self.why = f"{self.stream.text!r} is not how {self._expected.text!r} begins"
