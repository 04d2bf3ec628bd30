"""Logs the requests that are refused because of their API key, at a rate that no client can raise.

A line has nothing that the client has chosen, since any of that could be a secret.
"""

import logging
from collections.abc import Iterable

import trio
from starlette.requests import Request

from pxd.admin.operations.api_keys import ApiKeys
from pxd.api.access.known_hosts import parse_ip_address
from pxd.api.access.proxies import forwarded_clients
from pxd.cluster.api_keys import ApiKey
from pxd.token_bucket import TokenBucket
from pxd.views.formats import sanitize

log = logging.getLogger(__name__)

LINES_PER_S = 0.1
BURST_LINES = 20


class RefusalLog:
    def __init__(self, api_keys: ApiKeys) -> None:
        self._api_keys = api_keys
        self._rate_limit = TokenBucket(LINES_PER_S, BURST_LINES)
        self._num_left_out = 0

    def on_response(
        self, request: Request, status: int, key: ApiKey | None, secrets: Iterable[str]
    ) -> None:
        """`key` is the caller's valid key, and `secrets` are what it has offered as one."""
        if not (status == 401 or (key is not None and status in (402, 403, 429))):
            return
        now = trio.current_time()
        if not self._rate_limit.has(now):
            self._num_left_out += 1
            return
        self._rate_limit.take(now)
        route = request.scope.get("route")
        log.warning(
            "refused %s from %s, with %d at %s%s",
            f"the API key {sanitize(key.name)}" if key else self._describe_invalid(list(secrets)),
            _describe_client(request),
            status,
            route.path if route else "an unknown route",
            f" ({self._num_left_out} earlier refusals are not logged)"
            if self._num_left_out
            else "",
        )
        self._num_left_out = 0

    def _describe_invalid(self, secrets: list[str]) -> str:
        for key in filter(None, map(self._api_keys.find_even_if_invalid, secrets)):
            return f"the {'revoked' if key.revoked else 'expired'} API key {sanitize(key.name)}"
        return "an unknown API key" if secrets else "a request without an API key"


def _describe_client(request: Request) -> str:
    address = request.client.host if request.client else "an unknown address"
    # The nearest proxy adds its client last. An IPv6 address may end with any text, after a %.
    named = [parse_ip_address(text.partition("%")[0]) for text in forwarded_clients(request)[-1:]]
    return f"{address} (forwarded for {named[0]})" if named and named[0] else address
