"""Gives huggingface_hub an HTTP client that looks at a proxy only when a request needs it.

The default client sets up all proxies of the environment at once, so one that it cannot use stops
every request. This module imports httpx, so import it only to reach the hub.
"""

import re
import threading
from functools import cache, cached_property
from importlib import import_module
from typing import Any

from huggingface_hub import errors, is_offline_mode, set_client_factory
from huggingface_hub.utils import httpx
from socksio import SOCKSError

from pxd.models.errors import ModelError
from pxd.patches import disable_hub_telemetry

MAX_CONNECT_S = 3600
"""Some systems set the hub's timeouts to years, and httpx2 cannot wait for more than 24 days."""

_install_lock = threading.Lock()


def install() -> None:
    """Have huggingface_hub use this client from now on. Thread-safe."""
    with _install_lock:
        _install_once()


@cache
def _install_once() -> None:
    disable_hub_telemetry()
    set_client_factory(_create_client)  # This closes the client that is in use.


def _create_client() -> Any:
    # httpx reads the variables, and matches NO_PROXY. huggingface_hub 2 uses its fork, httpx2.
    proxies = import_module(f"{httpx.__name__}._utils").get_environment_proxies()
    return httpx.Client(
        transport=httpx.HTTPTransport(),  # With this, the client adds no proxies of its own.
        mounts={pattern: url and _ProxyTransport(pattern, url) for pattern, url in proxies.items()},
        event_hooks={"request": [_refuse_if_offline, _limit_connect_timeout]},
        follow_redirects=True,
        timeout=None,
    )


def _refuse_if_offline(_request: object) -> None:
    if is_offline_mode():
        raise errors.OfflineModeIsEnabled("HF_HUB_OFFLINE is set")


def _limit_connect_timeout(request: Any) -> None:
    timeouts = request.extensions["timeout"]
    if (timeouts["connect"] or 0) > MAX_CONNECT_S:
        timeouts["connect"] = MAX_CONNECT_S


class _ProxyTransport(httpx.BaseTransport):  # type: ignore[misc]
    """Sends requests through one proxy. Errors name its variable, since its URL may be secret."""

    def __init__(self, pattern: str, url: str) -> None:
        """`pattern` is "http://", "https://" or "all://"."""
        self._variable = f"{pattern.removesuffix('://').upper()}_PROXY"
        # GNOME exports its SOCKS proxy without a version.
        self._url = re.sub(r"(?i)^socks://", "socks5://", url.strip())

    @cached_property
    def _transport(self) -> Any:
        try:
            return httpx.HTTPTransport(proxy=self._url)
        except (ValueError, httpx.InvalidURL):
            raise ModelError(
                f"pxd cannot use the proxy in {self._variable}: write it as http://HOST:PORT, "
                "https://HOST:PORT or socks5://HOST:PORT, then stop and start pxd"
            ) from None

    def handle_request(self, request: Any) -> Any:
        try:
            return self._transport.handle_request(request)
        except (httpx.ConnectError, httpx.ConnectTimeout, httpx.ProxyError, SOCKSError) as error:
            raise httpx.ProxyError(f"through the proxy in {self._variable}: {error}") from error

    def close(self) -> None:
        if "_transport" in vars(self):
            self._transport.close()
