"""Keeps a signed link to a file on the hub's CDN, so that ranges need no redirect. Blocks.

The hub allows only 3,000 redirects in five minutes. Its users report that it signs a link for the
`Range` of the request that it redirects, and for all ranges if there was none. So the link is asked
for separately, without that header. The hub does not document this, and mirrors differ, so a reader
whose link is refused sends its range to the hub instead.
"""

import threading
from contextlib import closing
from typing import Any, NamedTuple


class Link(NamedTuple):
    url: str
    headers: dict[str, str]
    """They have the user's token only if `url` is on the hub's own host."""


class SharedLink:
    """The link to one file, for all its readers. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._link: Link | None = None
        self._has_served = False
        self._is_futile = False
        """Whether a new link was refused, as the next one would be."""
        self._origin: Link | None = None
        """Where to ask for a link; None unless the hub has just redirected from there."""
        self._num_redirects = 0

    def get(self) -> Link | None:
        """Return the link; None if a request must go to the hub. Raises as the hub client does."""
        with self._lock:
            if origin := self._origin:
                self._origin = None
                self._link = _follow_redirects(origin, self._num_redirects)
                self._has_served = False
            return self._link

    def note_redirects(self, origin: Link, num_redirects: int) -> None:
        """Note that a request to `origin` has reached the file after so many redirects."""
        with self._lock:
            if self._link is None and not self._is_futile:
                self._origin = origin
                self._num_redirects = num_redirects

    def note_served(self, link: Link) -> None:
        with self._lock:
            if link is self._link:
                self._has_served = True

    def note_refused(self, link: Link) -> None:
        """Drop a link. If it has served before, it has expired, and is replaced later."""
        with self._lock:
            if link is self._link:
                self._link = None
                self._is_futile = not self._has_served


def _follow_redirects(origin: Link, num_redirects: int) -> Link | None:
    """Return where so many redirects lead, without requesting that; None if there are fewer.

    It asks with GET, as a mirror that stores files in S3 signs a link for one method.
    """
    from huggingface_hub import constants
    from huggingface_hub.utils import get_session

    session = get_session()
    request: Any = session.build_request(
        "GET", origin.url, headers=origin.headers, timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT
    )
    for _ in range(num_redirects):
        with closing(session.send(request, stream=True, follow_redirects=False)) as response:
            if response.next_request is None:
                return None
            response.read()  # Exhaust the response, so that its connection can be reused.
            request = response.next_request
    return Link(str(request.url), dict(request.headers))
