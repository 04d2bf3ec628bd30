"""Stops the daemon on SIGINT and SIGTERM."""

import os
import signal
from collections.abc import Callable

import trio


async def stop_on_signal(stop: Callable[[bool], None]) -> None:
    """Call `stop` on a signal. Its argument says whether to stop at once."""
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        seen = 0
        async for number in signals:
            seen += 1
            if seen > 2 and number == signal.SIGINT:
                # Executor processes see their pipe close and end by themselves.
                os._exit(130)
            stop(seen > 1)
