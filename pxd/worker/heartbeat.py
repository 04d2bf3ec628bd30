"""Keeps a stage's weights wired (locked in physical memory) between steps.

macOS unwires a process's memory when it has given the GPU no work for a second. The next step then
waits about 20 ms for each GB. llama.cpp prevents that with a heartbeat (its pull request 17766).
MLX does not expose its residency set, but any GPU command keeps the set resident.
"""

import logging
import math
import time
from collections.abc import Callable

from pxd.worker.sampling.array_ops import ArrayOps

log = logging.getLogger(__name__)

INTERVAL_S = 0.5
KEEP_ALIVE_S = 180.0
"""The heartbeat stops this long after the last step, so that other programs can have the memory."""


class Heartbeat:
    """Gives the device a tiny task at intervals, while the worker waits for its next command."""

    def __init__(self, ops: ArrayOps, clock: Callable[[], float] = time.monotonic) -> None:
        self._ops = ops
        self._clock = clock
        self._until = -math.inf

    def extend(self) -> None:
        """Keep beating for another `KEEP_ALIVE_S`. Call this after each step with tokens."""
        self._until = self._clock() + KEEP_ALIVE_S

    def run_until(self, has_command: Callable[[float], bool]) -> None:
        """Beat until a command arrives or the time is up. `has_command(timeout)` waits for one."""
        while self._clock() < self._until and not has_command(INTERVAL_S):
            try:
                self._ops.to_numpy(self._ops.arange(2))
            except Exception:
                # Steps and health checks find out whether the device is faulty.
                log.exception("the device did not answer a heartbeat")
                self._until = -math.inf
