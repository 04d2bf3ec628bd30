"""Stops the daemon on SIGINT and SIGTERM."""

import os
import signal
from collections.abc import Callable

import trio


async def stop_on_signal(stop: Callable[[bool], None]) -> None:
    """Call `stop(False)` on the first signal, and `stop(True)`, meaning at once, on later ones.

    From the third signal on, SIGINT exits the process without any cleanup.
    """
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        num_signals = 0
        async for signum in signals:
            num_signals += 1
            if num_signals > 2 and signum == signal.SIGINT:
                # Executor processes see their pipe close and end by themselves.
                os._exit(128 + signal.SIGINT)  # The exit code that shells use for a signal.
            at_once = num_signals > 1
            stop(at_once)
