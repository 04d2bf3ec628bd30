"""Gathers the logits of a step's calls, each of which overwrites the last's."""

from collections.abc import Callable, Sequence

import numpy as np

from pxd.backends.llama_cpp.context import Floats
from pxd.worker.sampling.candidates import NUM_CANDIDATES, Candidates, DeviceLogits

_NOTHING = np.empty((0, 0), np.float32)


class StepResults:
    """Copies only what a later call would destroy, and of `DeviceLogits` only undecided rows."""

    def __init__(self, find_undecided: Callable[[Candidates, int], Sequence[int]] | None) -> None:
        """See `ForwardBatch.find_undecided`."""
        self._find_undecided = find_undecided
        self._latest: Floats | DeviceLogits = _NOTHING
        self._earlier: list[Floats | Candidates] = []
        self._num_earlier_rows = 0
        self._kept_rows: dict[int, Floats] = {}  # by their number in the step

    def add(self, result: Floats | DeviceLogits) -> None:
        self._latest = result

    def detach(self) -> None:
        """Keep what is needed of the latest result."""
        latest = self._latest
        first = self._num_earlier_rows
        if isinstance(latest, DeviceLogits):
            assert self._find_undecided is not None
            rows = self._find_undecided(latest.candidates, first)
            values = latest.read_rows(rows).copy()
            self._kept_rows |= {first + row: values[index] for index, row in enumerate(rows)}
            self._earlier.append(latest.candidates)
            self._num_earlier_rows += len(latest.candidates.totals)
        elif len(latest):
            values = latest if latest.flags.owndata else latest.copy()
            self._kept_rows |= dict(enumerate(values, first))
            self._earlier.append(values)
            self._num_earlier_rows += len(values)

    def join(self) -> Floats | DeviceLogits:
        """Return the rows of all calls."""
        latest = self._latest
        if not self._earlier:
            return latest
        parts = [*self._earlier, latest.candidates if isinstance(latest, DeviceLogits) else latest]
        if not any(isinstance(part, Candidates) for part in parts):
            arrays = [part for part in parts if isinstance(part, np.ndarray) and len(part)]
            return arrays[0] if len(arrays) == 1 else np.concatenate(arrays)
        columns = zip(*map(_as_candidates, parts), strict=True)
        return DeviceLogits(Candidates(*map(np.concatenate, columns)), self._read_rows)

    def _read_rows(self, rows: Sequence[int]) -> Floats:
        first = self._num_earlier_rows
        own = [row - first for row in rows if row >= first]
        latest = self._latest
        values = latest.read_rows(own) if isinstance(latest, DeviceLogits) else latest[own]
        return np.stack([*(self._kept_rows[row] for row in rows if row < first), *values])


def _as_candidates(part: Floats | Candidates) -> Candidates:
    """Logits that are on the host already get candidates that decide nothing."""
    if isinstance(part, Candidates):
        return part
    shape = len(part), NUM_CANDIDATES
    totals = np.full(len(part), np.nan, np.float32)
    return Candidates(np.zeros(shape, np.int32), np.zeros(shape, np.float32), totals)
