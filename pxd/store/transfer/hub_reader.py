"""Reads parts of a file on the hub with HTTP range requests. Everything here blocks.

One streaming response stays open between reads. A read within the rest of that response uses it,
and any other starts a new request.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import msgspec

from pxd.models.errors import HubUnavailable, ModelError
from pxd.store.core.manifest import HubPath
from pxd.store.transfer.hub_errors import translate_hub_errors
from pxd.store.transfer.hub_link import Link, SharedLink

API_TIMEOUT_S = 10.0
SLOW_RESPONSE_S = 10.0
"""Callers ask for what takes a few seconds. A response that takes this long may be on a bad route,
where it never times out (https://github.com/ollama/ollama/issues/1736)."""


class HubReader:
    """Reads one file from front to back, and may skip parts. The caller closes it."""

    def __init__(
        self, hub: HubPath, size: int, digest: str, link: SharedLink | None = None
    ) -> None:
        self._hub = hub
        self._first_commit = hub.commit
        self._size = size
        self._digest = digest
        self._response = ExitStack()
        self._body: Iterator[bytes] = iter(())
        self._buffer = memoryview(b"")
        self._buffer_offset = 0  # where in the file the buffer begins
        self._response_end = 0  # where in the file the response ends; 0 if none is open
        self._responded_at = 0.0
        self._slow_after_s = SLOW_RESPONSE_S
        self._link = link or SharedLink()
        self.supports_ranges = True
        """Some mirrors answer every request with the whole file."""

    def read(self, offset: int, size: int, read_ahead_to: int = 0) -> bytes:
        """Return `size` bytes at `offset`. The caller will go on reading up to `read_ahead_to`.

        Raises:
            HubUnavailable: Another try may succeed.
            ModelError: The hub refuses the file.
        """
        pieces = []
        start = offset
        with translate_hub_errors(self._hub.repository):
            while start < offset + size:
                if not self._buffer_offset <= start < self._response_end:
                    self._request(start, max(offset + size, read_ahead_to))
                    self._slow_after_s = SLOW_RESPONSE_S
                elif self._is_overdue():
                    self._request(start, self._response_end)
                    self._slow_after_s *= 2  # The whole line may be slow.
                if piece := self._consume(start, min(offset + size, self._response_end)):
                    pieces.append(piece)
                    start += len(piece)
        return b"".join(pieces)

    def _is_overdue(self) -> bool:
        """Whether the rest of the response should come over another connection."""
        is_slow = time.monotonic() > self._responded_at + self._slow_after_s
        return is_slow and self.supports_ranges and not self._buffer

    def _consume(self, start: int, end: int) -> memoryview:
        """Advance through the response by at most one network read, and no further than the file
        offset `end`. Return the bytes passed, except for those before the file offset `start`.

        With bytes [100, 200) in the buffer, `_consume(120, 150)` returns [120, 150) and keeps
        [150, 200). `_consume(300, 400)` drops the whole buffer and returns nothing.
        """
        if not self._buffer:
            self._buffer = memoryview(next(self._body, b""))
        if not self._buffer:
            raise HubUnavailable("the connection to Hugging Face broke off")
        num_skipped = start - self._buffer_offset
        num_consumed = min(len(self._buffer), end - self._buffer_offset)
        data = self._buffer[num_skipped:num_consumed]
        self._buffer = self._buffer[num_consumed:]
        self._buffer_offset += num_consumed
        if self._buffer_offset == self._response_end:
            next(self._body, None)  # Exhaust the response, so that its connection can be reused.
        return data

    def close(self) -> None:
        self._response.close()
        self._buffer = memoryview(b"")
        self._response_end = 0

    def _find_in_latest_commit(self) -> HubPath:
        """Return where the file may be now. Publishers squash their history, and rename files."""
        from huggingface_hub import HfApi

        repository = self._hub.repository
        info = HfApi().model_info(repository, files_metadata=True, timeout=API_TIMEOUT_S)
        paths = {entry.lfs.sha256: entry.rfilename for entry in info.siblings or () if entry.lfs}
        path = paths.get(self._digest, self._hub.path)
        return msgspec.convert((repository, info.sha, path), HubPath)

    def _open(self, link: Link, start: int, end: int) -> Any:
        """Replace the open response with that to a request for a range, and return it."""
        from huggingface_hub import constants
        from huggingface_hub.utils import get_session

        self.close()
        headers = link.headers | {
            "accept-encoding": "identity",
            "range": f"bytes={start}-{end - 1}",
        }
        timeout = constants.HF_HUB_DOWNLOAD_TIMEOUT
        stream = get_session().stream("GET", link.url, headers=headers, timeout=timeout)
        return self._response.enter_context(stream)

    def _ask_cdn(self, start: int, end: int) -> Any | None:
        """Return the response to the shared link; None if there is no link that is accepted."""
        if (link := self._link.get()) is None:
            return None
        response = self._open(link, start, end)
        if response.status_code == 206:
            self._link.note_served(link)
        elif response.status_code < 500 and response.status_code != 429:
            self._link.note_refused(link)
            return None
        return response

    def _ask_hub(self, start: int, end: int, *, may_search: bool = True) -> Any:
        """Return the hub's response, after redirects. Raises `ModelError` if the file is gone."""
        from huggingface_hub import hf_hub_url
        from huggingface_hub.utils import build_hf_headers

        file = self._hub
        url = hf_hub_url(file.repository, file.path, revision=file.commit)
        origin = Link(url, build_hf_headers())
        response = self._open(origin, start, end)
        # The hub describes the file, and then redirects to its CDN.
        hub_headers = (response.history or [response])[0].headers
        etag = hub_headers.get("x-linked-etag") or hub_headers.get("etag", "")
        # Only the ETag of a large file is its SHA-256. Callers check small ones at once.
        is_elsewhere = hub_headers.get("x-repo-commit", file.commit) != self._first_commit
        is_other_file = is_elsewhere and len(etag) >= len(self._digest) and self._digest not in etag
        if response.status_code == 404 and may_search:
            self._hub = self._find_in_latest_commit()
            return self._ask_hub(start, end, may_search=False)
        if response.status_code == 404 or is_other_file:
            raise ModelError(
                f"Hugging Face no longer has this revision of {file.path}; `pxd pull` the model "
                "again to get the latest one"
            )
        if response.history and response.status_code == 206:
            self._link.note_redirects(origin, len(response.history))
        return response

    def _request(self, start: int, end: int) -> None:
        from huggingface_hub.utils import hf_raise_for_status

        response = self._ask_cdn(start, end) or self._ask_hub(start, end)
        hf_raise_for_status(response)
        self.supports_ranges = response.status_code == 206  # Partial Content
        if self.supports_ranges:
            has_expected_range = (
                response.headers.get("content-range") == f"bytes {start}-{end - 1}/{self._size}"
            )
        else:
            # Without a partial response, the body must be the whole file.
            start, end = 0, self._size
            has_expected_range = int(response.headers.get("content-length", end)) == end
        if not has_expected_range:
            raise HubUnavailable(
                f"Hugging Face sent something other than {self._hub.path}; check any proxy or "
                "mirror"
            )
        self._body = response.iter_bytes()
        self._buffer_offset = start
        self._response_end = end
        self._responded_at = time.monotonic()
