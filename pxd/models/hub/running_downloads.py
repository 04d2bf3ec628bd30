"""Tracks this process's downloads from the hub, so that other threads can show and cancel them."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from pxd.models.errors import DownloadCancelled


@dataclass(eq=False)
class RunningDownload:
    """A download in progress. `source` is a hub id, or OWNER/REPO:TAG. Sizes are in bytes."""

    source: str
    total: int
    done: int
    model: str = ""
    """The model's name, if the downloader knows it."""
    cancelled: bool = False
    ended: threading.Event = field(default_factory=threading.Event)

    def advance(self, done: int) -> None:
        """Record that `done` bytes are here. Raises `DownloadCancelled` after a cancellation."""
        self.raise_if_cancelled()
        self.done = done

    def raise_if_cancelled(self) -> None:
        if self.cancelled:
            raise DownloadCancelled("it was removed during the download")


_running: list[RunningDownload] = []
"""Shared between threads without a lock: each access is one list operation, and readers copy it."""


@contextmanager
def track_download(
    source: str, total: int, done: int, model: str = ""
) -> Iterator[RunningDownload]:
    """List a download during the block."""
    download = RunningDownload(source, total, done, model)
    _running.append(download)
    try:
        yield download
    finally:
        _running.remove(download)
        download.ended.set()


def running_downloads() -> list[RunningDownload]:
    return list(_running)


def cancel_downloads(source: str, timeout: float) -> None:
    """Cancel the downloads of a source, and block until they end or `timeout` seconds pass. One
    whose connection hangs ends later, without storing anything."""
    downloads = [download for download in running_downloads() if download.source == source]
    for download in downloads:
        download.cancelled = True
    for download in downloads:
        download.ended.wait(timeout)
