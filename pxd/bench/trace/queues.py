"""Sums up how long requests waited before a pipeline began to compute them."""

from collections import defaultdict
from collections.abc import Iterable

import msgspec

from pxd.api_types.trace import QueueKind, QueueWait


class QueueSummary(msgspec.Struct, frozen=True):
    kind: QueueKind
    requests: int
    mean_s: float
    max_s: float


def summarize_queues(waits: Iterable[QueueWait]) -> list[QueueSummary]:
    """Return a summary for each kind of queue that has had a request, in a request's order."""
    by_kind: defaultdict[QueueKind, list[float]] = defaultdict(list)
    for wait in waits:
        by_kind[wait.kind].append(wait.seconds)
    return [
        QueueSummary(kind, len(times), sum(times) / len(times), max(times))
        for kind, times in sorted(by_kind.items())
    ]
