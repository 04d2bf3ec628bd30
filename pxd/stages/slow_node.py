"""Decides how long a node counts as slow, once `StageTimings` has found a slow stage."""

import math
from collections.abc import Hashable, Mapping

SLOW_FOR_S = 3600.0
"""How long a node still counts as slow after the slow stage is gone. Otherwise the next plan would
return the layers that the last one took away."""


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
