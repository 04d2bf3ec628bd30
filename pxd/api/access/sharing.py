"""Opens the API to other machines while the node runs, and keeps it so after restarts.

While it is shared, every client needs a key, also on this machine: the clients of a proxy here can
look exactly like local programs.

The API can be exposed in three ways. `pxd share` opens a second listener on all addresses. `pxd
share --url` only records that a proxy forwards to loopback. Both are saved in a file. Or `--http`
names a network address from the start, and then only `--open` waives the keys.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated
from urllib.parse import urlsplit

import msgspec
import trio
from starlette.requests import Request

from pxd.api.access.known_hosts import configured_host_names, parse_host_header, parse_ip_address
from pxd.api.access.proxies import is_forwarded
from pxd.api.errors import SERVER_ERROR, ApiError
from pxd.api.http.server import NetworkListener
from pxd.api_types.operations import SharingStatus, explain_rejected_change
from pxd.atomic_write import write_atomically
from pxd.bounds import DECODE_ERRORS
from pxd.identity import explain_unreadable
from pxd.p2p.address.own_addresses import local_addresses, reachable_hosts
from pxd.settings import DEFAULT_HTTP, Settings, StartupError, is_loopback, parse_endpoint

log = logging.getLogger(__name__)

BaseUrl = Annotated[str, msgspec.Meta(max_length=256)]


class _SharingState(msgspec.Struct, frozen=True):
    network: bool = False
    """Whether to listen on all addresses."""
    url: BaseUrl = ""
    """Where others reach the API through a proxy or a forwarded port."""


class Sharing:
    """Decides whether other machines reach the API, and which requests need a key.

    The constructor raises `StartupError` if the saved state cannot be read, because falling back to
    the default might let clients in without a key.
    """

    def __init__(
        self, settings: Settings, publish: Callable[[bool], None] = lambda _: None
    ) -> None:
        """`publish` is told whether the API is shared, by `restore` and after each change."""
        self._publish = publish
        self.listener = NetworkListener()
        """To be passed to `serve`."""
        self._settings = settings
        self._lock = trio.Lock()
        """Held for a whole change, so that the listener and the saved file agree."""
        self._path = settings.files.sharing
        host, _ = parse_endpoint(settings.http or DEFAULT_HTTP)
        self._is_exposed_by_flag = not is_loopback(host)
        """Whether `--http` exposes the API already, so that `pxd share` cannot open or close it."""
        self._state = _SharingState()
        try:
            with suppress(FileNotFoundError):
                data = self._path.read_bytes()
                self._state = msgspec.json.decode(data, type=_SharingState)
        except OSError as error:
            raise StartupError(f"cannot read {self._path}: {error.strerror or error}") from error
        except DECODE_ERRORS as error:
            raise StartupError(
                explain_unreadable(self._path, data, error, "then run `pxd share` again")
            ) from error

    def needs_key(self, request: Request) -> bool:
        """Whether a request needs an API key.

        Even on an unshared loopback API, a request that a proxy has marked as forwarded needs one,
        unless the node is open or the request's host is in `--known-hosts`.
        """
        if self._always_requires_key:
            return True
        if self._is_exposed_by_flag:
            return False  # `--open` has waived the keys.
        endpoint = request.scope.get("server")
        server = parse_ip_address(str(endpoint[0])) if endpoint else None
        if server is not None and not server.is_loopback:
            return True  # This connection was opened while the API was shared.
        exempt = self._settings.open or parse_host_header(request) in configured_host_names(
            self._settings
        )
        return is_forwarded(request) and not exempt

    @property
    def has_proxy(self) -> bool:
        """Whether the owner has said that clients come through a proxy or a forwarded port."""
        return bool(self._state.url)

    @property
    def has_plain_proxy(self) -> bool:
        """Whether its clients reach that proxy without TLS."""
        return self.has_proxy and urlsplit(self._state.url).scheme != "https"

    @property
    def _always_requires_key(self) -> bool:
        if self._is_exposed_by_flag:
            return not self._settings.open
        return self._state.network or self.has_proxy

    @property
    def _is_shared(self) -> bool:
        return self._is_exposed_by_flag or self.listener.is_open or self.has_proxy

    def status(self) -> SharingStatus:
        network = self._is_exposed_by_flag or self.listener.is_open
        urls = [self._state.url] if self._state.url else []
        if network or not urls:
            urls += self._list_reachable_urls()
        return SharingStatus(
            shared=self._is_shared,
            network=network,
            needs_key=self._always_requires_key,
            urls=urls,
            http=(self._settings.http or "") if self._is_exposed_by_flag else "",
        )

    async def restore(self) -> None:
        """Open the API if it was shared before. Call it once the server runs."""
        if self._state.network:
            try:
                await self._change_state()
            except ApiError as error:
                log.error("%s; `pxd share` tries again", error.message)
        self._publish(self._is_shared)

    async def share(self, url: str = "") -> SharingStatus:
        """Listen for other machines, or record the `url` of a proxy. Raises `ApiError`."""
        if url:
            await self._change_state(url=_parse_base_url(url))
        elif not self._is_exposed_by_flag:
            await self._change_state(network=True)
        return self.status()

    async def stop(self) -> SharingStatus:
        """Stop sharing, and let running responses finish. Raises `ApiError`."""
        await self._change_state(network=False, url="")
        return self.status()

    async def _change_state(self, **changes: bool | str) -> None:
        """Apply and save the state with `changes` to its fields. Roll back if either step fails."""
        async with self._lock:
            old_state = self._state
            new_state = msgspec.structs.replace(old_state, **changes)
            # A client that hangs up must not leave the change half done.
            with trio.CancelScope(shield=True):
                try:
                    await self._apply(new_state)
                except OSError as error:
                    message = f"the API cannot listen for other machines: {error.strerror or error}"
                    self._state = old_state
                    raise ApiError(409, message, code="in_use") from error
                try:
                    if new_state != old_state:
                        content = msgspec.json.encode(new_state)
                        await trio.to_thread.run_sync(write_atomically, self._path, content)
                except OSError as error:
                    await self._apply(old_state)
                    raise ApiError(
                        500, explain_rejected_change(error), type=SERVER_ERROR
                    ) from error

    async def _apply(self, new_state: _SharingState) -> None:
        """Open or close the port, in such an order that it is never open without needing keys."""
        if not new_state.network:
            await self.listener.close()
        self._state = new_state
        if new_state.network and not self._is_exposed_by_flag:
            await self.listener.open()
        self._publish(self._is_shared)

    def _list_reachable_urls(self) -> list[str]:
        """Return the URLs at which other machines would reach this node, the likeliest first."""
        scheme = "https" if self._settings.tls_cert else "http"
        listening = self.listener.hosts if self._is_exposed_by_flag else ["0.0.0.0"]
        urls = []
        for host in reachable_hosts(listening, local_addresses()):
            # A link-local address needs a zone, which browsers do not accept.
            if is_loopback(host) or host.startswith("fe80:"):
                continue
            url_host = f"[{host}]" if ":" in host else host
            urls.append(f"{scheme}://{url_host}:{self.listener.port}")
        return urls


def _parse_base_url(text: str) -> str:
    """Validate a URL, and strip a trailing slash or `/v1`. Raises `ApiError` (400)."""
    with suppress(ValueError):
        parts = urlsplit(text)
        is_plain = text.isascii() and text.isprintable() and not set(text) & set(" ?#@")
        if is_plain and parts.scheme in ("http", "https") and parts.hostname and parts.port != 0:
            return text.rstrip("/").removesuffix("/v1")
    message = f"{text!r} is not a URL such as https://anna.example or https://example.org/pxd"
    raise ApiError(400, message, param="url", code="bad_request")
