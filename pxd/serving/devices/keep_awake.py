"""Keeps a Mac from idle sleep while it works on requests. Its display may still sleep, and a closed
lid still puts it to sleep."""

import logging
import os
import subprocess
from collections.abc import Callable

import trio

log = logging.getLogger("pxd.serving")

POLL_S = 1.0
LINGER_S = 60.0
"""A Mac that nobody has touched sleeps as soon as it may, and an agent's next request is near."""


async def keep_awake(is_busy: Callable[[], bool]) -> None:
    """Hold a power assertion from when `is_busy` until it has not been for `LINGER_S`. Returns only
    if the system has no `caffeinate`."""
    while True:
        await trio.sleep(POLL_S)
        if not is_busy():
            continue
        try:
            # With -w it ends with this process, even if that is killed.
            caffeinate = await trio.lowlevel.open_process(
                ["caffeinate", "-i", "-w", str(os.getpid())], stdin=subprocess.DEVNULL
            )
        except OSError as error:
            log.warning("this Mac may fall asleep while requests run: caffeinate: %s", error)
            if isinstance(error, FileNotFoundError):
                return
            await trio.sleep(LINGER_S)
            continue
        try:
            busy_at = trio.current_time()
            while trio.current_time() - busy_at < LINGER_S and caffeinate.poll() is None:
                await trio.sleep(POLL_S)
                if is_busy():
                    busy_at = trio.current_time()
        finally:
            caffeinate.kill()
            with trio.move_on_after(POLL_S, shield=True):
                await caffeinate.wait()
