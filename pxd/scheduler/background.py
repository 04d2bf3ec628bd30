"""Lets background requests, such as those of `pxd batch`, yield to all others.

A background request has a priority of `MIN_BACKGROUND_PRIORITY` or more. Beside *foreground*
requests, whatever their tenant, four rules apply:

1. It is admitted only while no foreground request waits (`AdmissionQueue`).
2. It is preempted when a foreground request needs its slot or its blocks (`preemption.py`).
3. Steps with background rows get `BACKGROUND_SHARE` of the time (`BackgroundShare`).
4. The KV that it computes is evicted first, and is not written to disk (`KVCacheManager.free`,
   `CheckpointPolicy.may_use_disk`). Otherwise a job would flush the conversations of others from
   both, and write terabytes that nobody reads.

Among themselves, background requests are scheduled like any others.
"""

from collections.abc import Iterator
from collections.abc import Sequence as Items
from itertools import chain

from pxd.scheduler.requests import Sequence
from pxd.scheduler.waiting_queue import WaitingQueue

BACKGROUND_SHARE = 1 / 3
"""On a CPU, a step of many decodes takes many times as long as a step of one, so a chat in every
step would crawl. With this share it keeps about two thirds of its speed on any hardware, and a job
still advances beside an agent that never rests."""


def name_quota_holder(name: str, *, is_background: bool) -> str:
    """Return the name under which a caller's or tenant's request counts against a quota.

    Background requests count apart. Otherwise a job would use up its key's quotas, and a chat with
    the same key would be refused, or wait behind the job before it even reached a scheduler.
    Only a key's limit on sequences, which its owner has set, holds for both kinds together.
    """
    return f"{name}/background" if is_background else name


class AdmissionQueue:
    """A `WaitingQueue` for foreground requests, and behind it one for background requests."""

    def __init__(self, limit: int) -> None:
        self.foreground = WaitingQueue(limit)
        self._background = WaitingQueue(limit)

    def __len__(self) -> int:
        return len(self.foreground) + len(self._background)

    def __contains__(self, request_id: int) -> bool:
        return request_id in self.foreground or request_id in self._background

    @property
    def front(self) -> WaitingQueue:
        """The queue from which the next request is admitted."""
        return self.foreground or self._background

    @property
    def request_ids(self) -> list[int]:
        return [*self.foreground.request_ids, *self._background.request_ids]

    @property
    def sequences(self) -> Iterator[Sequence]:
        return chain(self.foreground.sequences, self._background.sequences)

    def queue_of(self, sequence: Sequence) -> WaitingQueue:
        return self._background if sequence.is_background else self.foreground

    def remove(self, request_id: int) -> Sequence | None:
        """Remove a request; returns None if it was not waiting."""
        return self.foreground.remove(request_id) or self._background.remove(request_id)


class BackgroundShare:
    """Limits the time of the steps with background rows, while there are foreground requests.

    Such a step runs up a debt, and the background sits out until other steps have paid it off.
    """

    def __init__(self, max_decodes: int) -> None:
        """`max_decodes` bounds the pause that one step's background decodes cause."""
        self._max_decodes = max_decodes
        self._debt_s = 0.0
        self._has_foreground = False

    def list_groups(
        self, running: Items[Sequence], *, is_foreground_waiting: bool, is_pipeline_empty: bool
    ) -> list[Items[Sequence]]:
        """Return the groups of requests that may fill the next step, in the order to try them."""
        foreground = [seq for seq in running if not seq.is_background]
        self._has_foreground = bool(foreground) or is_foreground_waiting
        if not self._has_foreground or len(foreground) == len(running):
            self._debt_s = 0.0
            return [running]
        background = [seq for seq in running if seq.is_background]
        sitting_out = set([seq for seq in background if seq.can_decode][self._max_decodes :])
        everybody = foreground + [seq for seq in background if seq not in sitting_out]
        if self._debt_s <= 0:
            return [everybody]
        # The foreground may have nothing to compute: it can even wait for a prefix that a
        # background request has begun. An idle pipeline would help nobody.
        return [foreground, everybody] if is_pipeline_empty else [foreground]

    def charge(self, seconds: float, *, has_background: bool) -> None:
        """Account for a step that has taken `seconds` of the pipeline's time."""
        if not has_background:
            self._debt_s = max(0.0, self._debt_s - seconds)
        elif self._has_foreground:
            self._debt_s += seconds * (1 - BACKGROUND_SHARE) / BACKGROUND_SHARE
