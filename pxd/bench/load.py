"""The load generator: sends requests by a number of streams, or at a rate."""

import random
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

import msgspec
import trio

from pxd.bench.chat_stream import ChatServer, RequestFailed
from pxd.bench.timed_request import TIMEOUT_S, BenchRequest, RequestTiming, send_and_record

MAX_RUNNING = 1024
PROGRESS_EVERY_S = 0.5
AFTER_FAILURE_S = 0.25
"""Without a pause, a stream would flood a server that refuses at once."""


class LoadPattern(msgspec.Struct, frozen=True, kw_only=True):
    """When requests are sent.

    With `streams`, that many requests run at all times (a closed loop). With `rate`, that many
    arrive per second as a Poisson process, however many still run (an open loop). Sending stops
    after `requests` requests or `duration_s` seconds, and the running ones may then finish.
    """

    streams: int | None = None
    rate: float | None = None
    requests: int | None = None
    duration_s: float | None = None
    timeout_s: float = TIMEOUT_S


class LoadRun(msgspec.Struct):
    """The requests that were sent so far, in order. After Ctrl-C it is `interrupted`."""

    pattern: LoadPattern
    timings: list[RequestTiming] = []
    interrupted: bool = False


def run_load(
    server: ChatServer,
    requests: Iterable[BenchRequest],
    pattern: LoadPattern,
    on_progress: Callable[[LoadRun], None] = lambda _: None,
) -> LoadRun:
    """Send `requests` until they or the `pattern` end. Failures and Ctrl-C are in the result."""
    run = LoadRun(pattern)
    generator = _LoadGenerator(server, islice(requests, pattern.requests), run)
    try:
        trio.run(generator.run, on_progress)
    except* KeyboardInterrupt:
        run.interrupted = True
    return run


class _LoadGenerator:
    def __init__(self, server: ChatServer, requests: Iterator[BenchRequest], run: LoadRun) -> None:
        self._server = server
        self._requests = requests
        self._run = run
        self._pattern = run.pattern
        self._deadline = time.monotonic() + (run.pattern.duration_s or float("inf"))

    async def run(self, on_progress: Callable[[LoadRun], None]) -> None:
        async def report() -> None:
            while True:
                await trio.sleep(PROGRESS_EVERY_S)
                on_progress(self._run)

        async with trio.open_nursery() as reporting:
            reporting.start_soon(report)
            async with trio.open_nursery() as nursery:
                if self._pattern.rate:
                    await self._send_at_rate(self._pattern.rate, nursery)
                else:
                    for request in islice(self._requests, self._pattern.streams or 1):
                        nursery.start_soon(self._run_stream, request)
            reporting.cancel_scope.cancel()

    async def _run_stream(self, request: BenchRequest | None) -> None:
        """Send `request`, then further ones from the shared iterator, one at a time."""
        while request:
            if not await self._send(request):
                await trio.sleep(AFTER_FAILURE_S)
            request = next(self._requests, None) if time.monotonic() < self._deadline else None

    async def _send_at_rate(self, rate: float, nursery: trio.Nursery) -> None:
        # Every run has the same arrivals, so that servers can be compared.
        rng = random.Random(0)
        due = time.monotonic()
        for request in self._requests:
            await trio.sleep(max(0.0, due - time.monotonic()))
            if len(nursery.child_tasks) < MAX_RUNNING:
                nursery.start_soon(self._send, request)
            else:
                timing = self._record(request)
                timing.sent_at = timing.ended_at = time.monotonic()
                timing.state = "failed"
                timing.error = RequestFailed("not sent", f"{MAX_RUNNING} were running")
            # Counted from when this one was due, so that delays here do not lower the rate.
            due += rng.expovariate(rate)
            if due >= self._deadline:
                return

    async def _send(self, request: BenchRequest) -> bool:
        """Send a request and record its timing. Return whether it succeeded."""
        try:
            await send_and_record(
                self._server, request, self._record(request), self._pattern.timeout_s
            )
        except RequestFailed:
            return False
        return True

    def _record(self, request: BenchRequest) -> RequestTiming:
        timing = RequestTiming(max_tokens=request.max_tokens, ignore_eos=request.ignore_eos)
        self._run.timings.append(timing)
        return timing
