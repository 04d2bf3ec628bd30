"""Cancels a run on SIGINT or SIGTERM."""

import signal
from collections.abc import Awaitable, Callable

import trio


async def until_stopped[ResultT](run: Callable[[], Awaitable[ResultT]]) -> ResultT | None:
    """Return the result of `run`, or None if a signal cancelled it."""
    result: ResultT | None = None
    async with trio.open_nursery() as nursery:

        async def listen() -> None:
            with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
                async for _ in signals:
                    nursery.cancel_scope.cancel()

        nursery.start_soon(listen)
        result = await run()
        nursery.cancel_scope.cancel()
    return result
