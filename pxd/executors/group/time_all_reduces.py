"""Times all-reduces on a link, for the planner."""

import time
from contextlib import closing
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.executors.group.socket_collective import SPIN_S, SocketCollective
from pxd.planning.links import TOKEN_BYTES

BATCHES, SAMPLES = 6, 20
PROMPT_BYTES, PROMPT_SAMPLES = 1 << 20, 3
BUDGET_S = 0.7
"""Each of the two sizes ends early after so long."""


class AllReduceTimes(NamedTuple):
    """As in `GroupPath`: seconds, seconds and GB/s."""

    median: float
    p90: float
    bandwidth: float


def time_all_reduces(collective: SocketCollective) -> AllReduceTimes:
    """Begin TLS, measure and close; both ranks call this. Blocks, and raises `GroupBroken`.

    Other work on a machine can only make all-reduces slower, so the best batch counts.
    """
    with closing(collective):
        collective.handshake()
        batches = []
        for number in range(BATCHES):
            # On a busy core, a thread that sleeps gets its turn sooner than one that polls.
            collective.spin_s = SPIN_S if number % 2 else 0.0
            batches.append(_samples(collective, TOKEN_BYTES, SAMPLES, BUDGET_S / BATCHES))
        best = min(batches, key=lambda batch: float(np.percentile(batch, 90)))
        median, p90 = map(float, np.percentile(best, (50, 90)))
        collective.spin_s = 0.0
        large = min(_samples(collective, PROMPT_BYTES, PROMPT_SAMPLES, BUDGET_S))
        return AllReduceTimes(median, p90, PROMPT_BYTES / max(large - median, large / 2) / 1e9)


def _samples(collective: SocketCollective, size: int, count: int, seconds: float) -> list[float]:
    """Each is the mean of two all-reduces in a row. If one rank is ahead, they alternate between a
    whole round trip and no time at all."""
    own: NDArray[np.float32] = np.zeros(size // 4, np.float32)
    found: list[float] = []
    end = time.perf_counter() + seconds
    for _ in range(count):
        began = time.perf_counter()
        # The sum tells both ranks at once that one is out of time.
        own[0] = began > end and len(found) > 1
        collective.all_reduce(own)
        stop = collective.all_reduce(own)[0]
        found.append((time.perf_counter() - began) / 2)
        if stop:
            break
    return found
