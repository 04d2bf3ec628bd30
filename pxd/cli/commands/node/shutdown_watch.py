"""Says what a stopping or restarting node waits for, and whether it has run out of time."""

import time

from pxd.api_types.status import ClusterStatus
from pxd.cli import progress
from pxd.cluster.records import ShutdownWait
from pxd.views.formats import format_duration, sanitize
from pxd.views.messages import with_lines

LAST_SECONDS = 0.5
"""A wait that is still seen this close to its limit counts as given up. The node is gone too soon
afterwards to be asked. It covers two polls; more would blame waits that have ended in time."""
_LONGER_LIMITS = ((300, "5m"), (3600, "1h"))


class ShutdownWatch:
    """Follows one node, from the moment at which it was told to stop."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._given_up: ShutdownWait | None = None

    def describe(self, status: ClusterStatus, node_id: str) -> str | None:
        """Say what the node is waiting for, if anything."""
        wait = next((node.shutdown_wait for node in status.nodes if node.id == node_id), None)
        if wait is None:
            return None
        if time.monotonic() - self._began >= wait.limit_s - LAST_SECONDS:
            self._given_up = self._given_up or wait
        text = f"waiting up to {format_duration(wait.limit_s)} for {sanitize(wait.what)}"
        return progress.append_loading_stages(text, status)

    def explain_timeout(self) -> str:
        """Return a warning if a wait has reached its limit; else ""."""
        wait = self._given_up
        if wait is None:
            return ""
        # The advice must exceed the limit, which the owner may have raised already.
        longer = next((text for seconds, text in _LONGER_LIMITS if seconds > wait.limit_s), "")
        advice = f"To wait longer from its next start on: `pxd config leave-timeout {longer}`"
        return with_lines(
            f"It stopped waiting for {sanitize(wait.what)} after {format_duration(wait.limit_s)}",
            advice if longer else "",
        )
