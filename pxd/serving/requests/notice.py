"""Carries to a request's client why the request is waiting, such as for a recovery or a load."""

from pxd.api_types.status import Progress
from pxd.serving.cluster_state.view import ChangeSignal

MAX_NOTICE = 400
"""In characters."""


class WaitNotice:
    """`text` says why a request waits now, as a message for people; empty while it does not.
    While there is `progress`, pxd's own clients show that instead.

    Whoever makes the request wait sets it, and clears it afterwards. A streamed response passes
    every change on: see `pxd.api.routes.streaming`.
    """

    def __init__(self, arrived_at: float | None = None) -> None:
        self.arrived_at = arrived_at
        """When the client began to wait, if that was before the ingress got the request."""
        self.text = ""
        self.progress: Progress | None = None
        self.changed = ChangeSignal()

    def set(self, text: str, progress: Progress | None = None) -> None:
        text = text[:MAX_NOTICE]
        if (text, progress) != (self.text, self.progress):
            self.text = text
            self.progress = progress
            self.changed.notify()
