"""Tells a client why its request, which a pipeline has accepted, has no new token yet."""

import trio

from pxd.serving.requests.notice import WaitNotice
from pxd.views.progress import ProgressEstimator


class AttemptProgress:
    """Writes to `notice`, the status line that is streamed to the client.

    Other code writes to the same line, so the `clear_*` methods remove a message only if it is
    still the one on display.
    """

    def __init__(self, started_at: float) -> None:
        self.notice = WaitNotice()
        self._prefill_estimator = ProgressEstimator(started_at)
        self._unresponsive_message: str | None = None
        self._encoding_message: str | None = None
        self._message_before_encoding = ""

    def show_prefill(self, fraction_done: float) -> None:
        now = trio.current_time()
        progress = self._prefill_estimator.update(now, "Reading the conversation", fraction_done)
        if progress.label:
            self.notice.set(self.notice.text, progress)

    def show_unresponsive(self, message: str) -> None:
        """Show a message such as "laptop is not responding"."""
        self._unresponsive_message = message
        self.notice.set(message)

    def clear_unresponsive(self) -> None:
        if self.notice.text == self._unresponsive_message:
            self.notice.set("")
        self._unresponsive_message = None

    def show_image_encoding(self, image_number: int) -> None:
        if self.notice.text != self._encoding_message:
            self._message_before_encoding = self.notice.text
        self._encoding_message = f"image {image_number} is being encoded"
        self.notice.set(self._encoding_message)

    def clear_image_encoding(self) -> None:
        """Restore the message that `show_image_encoding` has replaced."""
        if self.notice.text == self._encoding_message:
            self.notice.set(self._message_before_encoding)
        self._encoding_message = None
