"""Publishes in this node's record that answers for its clients were lost, for a while."""

from weakref import WeakSet

import trio

from pxd.cluster.records import MAX_FAULT_REASON, LostAnswers
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.requests.notice import WaitNotice
from pxd.views.messages import first_line

SHOWN_S = 600.0
"""How long after the latest loss the cluster does not count as healthy."""


class LostAnswerLog:
    """Counts the responses that recovery could not save, for the cluster's status."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._expiry = trio.CancelScope()
        """A timer: `run` sleeps in this scope, and `add` moves its deadline."""
        self._counted = WeakSet[WaitNotice]()

    def add(self, reason: str, notice: WaitNotice) -> None:
        """Note an answer that was interrupted and could not be resumed. The parts of one response,
        such as a batch of embeddings, share their `notice` and count once."""
        if notice in self._counted:
            return
        self._counted.add(notice)
        before = self._cluster.record.lost_answers
        count = 1 + (before.count if before else 0)
        reason = first_line(reason)
        if len(reason) > MAX_FAULT_REASON:
            # Cut between words, and leave two characters for the ellipsis.
            reason = reason[: MAX_FAULT_REASON - 2].rpartition(" ")[0] + " …"
        self._cluster.update(lost_answers=LostAnswers(count, reason))
        self._expiry.deadline = trio.current_time() + SHOWN_S

    async def run(self) -> None:
        """Clear the record `SHOWN_S` after the latest loss, until cancelled."""
        while True:
            with self._expiry:
                await trio.sleep_forever()
            self._expiry = trio.CancelScope()
            self._cluster.update(lost_answers=None)
