"""Keeps a machine from idle sleep while it works. Closing the lid and Suspend still work."""

import logging
import os
import subprocess
import sys
from collections.abc import Callable

import trio

log = logging.getLogger(__name__)

POLL_S = 1.0
LINGER_S = 60.0
"""An untouched machine sleeps as soon as it may, and an agent's next request is near."""
RETRY_S = 600.0


def _inhibitor_command() -> list[str]:
    """Return a command that prevents idle sleep. It ends with this process, even after a kill."""
    if sys.platform == "darwin":
        return ["caffeinate", "-i", "-w", str(os.getpid())]
    # `--what=sleep` would block the user's own Suspend. `cat` ends when its input is closed.
    return ["systemd-inhibit", "--what=idle", "--who=pxd", "--why=Working on a model", "cat"]


async def keep_awake(is_busy: Callable[[], bool]) -> None:
    """Prevent idle sleep from when `is_busy` until it has not been for `LINGER_S`."""
    log_level = logging.INFO
    while True:
        await trio.sleep(POLL_S)
        if not is_busy():
            continue
        try:
            await _inhibit_while(is_busy)
        except OSError as error:
            log.log(log_level, "this machine may fall asleep while it works: %s", error)
            log_level = logging.DEBUG
            await trio.sleep(RETRY_S)


async def _inhibit_while(is_busy: Callable[[], bool]) -> None:
    """Raises `OSError` if the system has no inhibitor, or refuses."""
    command = _inhibitor_command()
    # Without a terminal, it cannot ask for a password.
    inhibitor = await trio.lowlevel.open_process(
        command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True
    )
    try:
        busy_at = trio.current_time()
        while trio.current_time() - busy_at < LINGER_S:
            await trio.sleep(POLL_S)
            if (code := inhibitor.poll()) is not None:
                raise OSError(f"{command[0]} ended with code {code}")
            if is_busy():
                busy_at = trio.current_time()
    finally:
        inhibitor.kill()
        with trio.move_on_after(POLL_S, shield=True):
            if inhibitor.stdin:
                await inhibitor.stdin.aclose()
            await inhibitor.wait()
