"""Measures the compute time of one pipeline stage, for the planner, and detects slowdowns.

A step is one forward pass, with a `Row` for each request. Times are in seconds, and a statistic is
0 until it has enough samples.
"""

import math
from collections.abc import Hashable, Mapping, Sequence
from statistics import median

from pxd.cluster.reports import StageSpeeds
from pxd.pipeline.running_median import (
    RunningMedian,
    make_decode_median,
    make_prefill_median,
)
from pxd.pipeline.timings import is_single_decode
from pxd.wire import Row

MIN_CHUNK_TOKENS = 64
MIN_CHUNK_FRACTION = 0.8
"""A step measures prefill speed if its longest chunk has at least `MIN_CHUNK_TOKENS` positions and
this share of the step."""

SLOW_RATIO = 3.0
RECOVERED_RATIO = 1.5
"""A stage becomes slow when its steps take `SLOW_RATIO` times longer than usual, and recovers below
`RECOVERED_RATIO` times."""
MIN_WINDOW_S = 20.0
MIN_WINDOW_STEPS = 16
"""How much work a stage does between two comparisons with its usual speed."""
SLOW_FOR_S = 3600.0
"""How long a node still counts as slow after the slow stage is gone. Otherwise the next plan would
return the layers that the last one took away."""


def _get_size_bucket(rows: Sequence[Row]) -> tuple[int, int]:
    """Classify a step by the log2 of its tokens, and the log2 of the positions they attend to."""
    num_tokens = sum(row.num_tokens for row in rows)
    num_attended = sum(row.num_tokens * row.position for row in rows)
    return num_tokens.bit_length(), num_attended.bit_length()


class StageTimings:
    """Measures one stage, and notices when it becomes much slower than usual."""

    def __init__(self) -> None:
        self.slowdown = 0.0
        """How many times longer than usual steps take; 0 if they are about normal."""
        self._decode = make_decode_median()
        self._prefill = make_prefill_median()
        # The context lengths, and the prefill chunk size, at which those times were measured.
        self.decode_depth = make_decode_median()
        self.prefill_depth = make_prefill_median()
        self.prefill_chunk = make_prefill_median()
        self._baseline_by_size: dict[tuple[int, int], RunningMedian] = {}
        # Since `slowdown` was last updated: each step's time relative to the usual, and the total
        # time.
        self._window_ratios: list[float] = []
        self._window_s = 0.0

    @property
    def speeds(self) -> StageSpeeds:
        return StageSpeeds(
            decode_s=self._decode.value,
            prefill_s=self._prefill.value,
            decode_depth=round(self.decode_depth.value),
            prefill_depth=round(self.prefill_depth.value),
            prefill_chunk=round(self.prefill_chunk.value),
        )

    def record_step(self, rows: Sequence[Row], seconds: float) -> None:
        """Note that a step took `seconds` from its arrival at the idle stage to its result."""
        num_tokens = sum(row.num_tokens for row in rows)
        if not num_tokens:
            return
        baseline = self._baseline_by_size.setdefault(
            _get_size_bucket(rows), RunningMedian(num_warmup=1, min_samples=8, window=64)
        )
        baseline_s = baseline.value
        ratio = seconds / baseline_s if baseline_s else 0.0
        if ratio:
            self._update_slowdown(ratio, seconds)
        if self.slowdown or ratio >= SLOW_RATIO:
            # Keep the statistics of normal operation.
            return
        baseline.add(seconds)
        longest = max(rows, key=lambda row: row.num_tokens)
        if is_single_decode(rows):
            self._decode.add(seconds)
            self.decode_depth.add(longest.position)
        elif longest.num_tokens >= max(MIN_CHUNK_TOKENS, MIN_CHUNK_FRACTION * num_tokens):
            self._prefill.add(seconds / num_tokens)
            self.prefill_depth.add(longest.position + longest.num_tokens / 2)
            self.prefill_chunk.add(num_tokens)

    def _update_slowdown(self, ratio: float, seconds: float) -> None:
        """Compare a step that took `ratio` times as long as steps of its size usually do."""
        self._window_ratios.append(ratio)
        self._window_s += seconds
        if self._window_s >= MIN_WINDOW_S and len(self._window_ratios) >= MIN_WINDOW_STEPS:
            slowdown = median(self._window_ratios)
            threshold = RECOVERED_RATIO if self.slowdown else SLOW_RATIO
            self.slowdown = slowdown if slowdown >= threshold else 0.0
            self._window_ratios = []
            self._window_s = 0.0


class Slowdown:
    """Remembers a node's slowdown for `SLOW_FOR_S` after its slow stage is gone."""

    def __init__(self) -> None:
        self._factor = 0.0
        self._until = -math.inf
        self._slow_stages: set[Hashable] = set()

    def update(self, factors: Mapping[Hashable, float], now: float) -> float:
        """Return the node's slowdown factor, from the factors of its stages. 0 means normal.

        A factor says how many times longer than usual steps take. `factors` has an entry for each
        stage that is loaded now. `now` is in seconds.
        """
        slow = {stage for stage, factor in factors.items() if factor}
        # Used only if no stage is slow now: one that was slow and is still loaded has recovered.
        has_recovered = any(stage in factors for stage in self._slow_stages)
        if slow:
            self._factor = max(factors.values())
            self._until = now + SLOW_FOR_S
        elif has_recovered or now >= self._until:
            self._factor = 0.0
        self._slow_stages = slow
        return self._factor
