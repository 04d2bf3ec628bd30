"""Times all-reduces on a link, for the planner.

Small arrays, like those of one decoded token, give the latency. Large ones, like those of a prompt,
give the bandwidth.
"""

import time
from contextlib import closing
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.executors.tensor_parallel.socket_collective import SPIN_S, SocketCollective
from pxd.planning.links import TOKEN_BYTES

NUM_BATCHES = 6
SAMPLES_PER_BATCH = 20
PROMPT_BYTES = 1 << 20
PROMPT_SAMPLES = 3
BUDGET_S = 0.7
"""The time limit for measuring each of the two array sizes."""


class AllReduceTimes(NamedTuple):
    """The measurements of a link, for its `GroupPath`."""

    median: float  # seconds for one token's all-reduce
    p90: float  # seconds
    bandwidth: float  # GB/s


def time_all_reduces(collective: SocketCollective) -> AllReduceTimes:
    """Begin TLS, measure and close; both ranks call this. Blocks, and raises `GroupBroken`.

    Other work on a machine can only make all-reduces slower, so the best batch counts.
    """
    with closing(collective):
        collective.handshake()
        batches = []
        for index in range(NUM_BATCHES):
            # On a busy core, a thread that sleeps gets its turn sooner than one that polls.
            # So the batches try both in turn.
            collective.spin_s = SPIN_S if index % 2 else 0.0
            batches.append(
                _time_batch(collective, TOKEN_BYTES, SAMPLES_PER_BATCH, BUDGET_S / NUM_BATCHES)
            )
        best = min(batches, key=lambda batch: float(np.percentile(batch, 90)))
        median, p90 = map(float, np.percentile(best, (50, 90)))
        collective.spin_s = 0.0
        prompt_s = min(_time_batch(collective, PROMPT_BYTES, PROMPT_SAMPLES, BUDGET_S))
        # Subtract the latency, but at most half, so that noise cannot inflate the bandwidth.
        transfer_s = max(prompt_s - median, prompt_s / 2)
        return AllReduceTimes(median, p90, PROMPT_BYTES / transfer_s / 1e9)


def _time_batch(
    collective: SocketCollective, nbytes: int, num_samples: int, budget_s: float
) -> list[float]:
    """Return up to `num_samples` durations of an all-reduce of `nbytes`, in seconds.

    Each is the mean of two all-reduces in a row: if one rank is ahead, single ones alternate
    between a whole round trip and no time at all.
    """
    values: NDArray[np.float32] = np.zeros(nbytes // 4, np.float32)
    durations: list[float] = []
    deadline = time.perf_counter() + budget_s
    for _ in range(num_samples):
        started_at = time.perf_counter()
        # The sum tells both ranks at once that one is out of time.
        is_out_of_time = started_at > deadline and len(durations) > 1
        values[0] = 1.0 if is_out_of_time else 0.0
        collective.all_reduce(values)
        stop = collective.all_reduce(values)[0]
        durations.append((time.perf_counter() - started_at) / 2)
        if stop:
            break
    return durations
