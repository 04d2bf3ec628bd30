"""Tells a client not to retry, when its request has made an engine fail within a stream.

The header `x-should-retry: false` stops a client's retries. But an engine takes longer to crash and
load again than a stream holds back its headers, so the error is usually only the stream's last
event. The client then sends the same prompt again, which would crash the engine as often once more.
Instead, that one retry gets the same error at once, and this time with the header.
"""

import hashlib

import trio

from pxd.api.dialects.base import ApiRequest
from pxd.serving.requests.generation import EngineFailed, Tenant

RETRY_WINDOW_S = 30.0
"""Clients retry within seconds. What comes later is a person's wish for another try."""


class FailedStreams:
    """Remembers the requests whose streams have just ended with `EngineFailed`."""

    def __init__(self) -> None:
        self._failures: dict[bytes, tuple[float, str]] = {}
        """The time and the message, by the digest of the request."""

    def record(self, tenant: Tenant, request: ApiRequest, error: EngineFailed) -> None:
        self._drop_expired()
        self._failures[_digest(tenant, request)] = trio.current_time(), str(error)

    def refuse_retry(self, tenant: Tenant, request: ApiRequest) -> None:
        """Raise `EngineFailed` if this is the first retry of such a request, streamed or not."""
        self._drop_expired()
        if self._failures and (failure := self._failures.pop(_digest(tenant, request), None)):
            raise EngineFailed(failure[1])

    def _drop_expired(self) -> None:
        oldest = trio.current_time() - RETRY_WINDOW_S
        self._failures = {key: value for key, value in self._failures.items() if value[0] > oldest}


def _digest(tenant: Tenant, request: ApiRequest) -> bytes:
    # With the tenant in it, nobody can find out what another key has sent.
    text = repr((tenant, request.model, request.prompts))
    return hashlib.sha256(text.encode(errors="replace")).digest()
