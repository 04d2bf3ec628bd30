"""Downloads the images that a request names by URL, if the node allows that.

A node stands inside a private network, which a client must not reach through it (SSRF). So each
URL, also that of a redirect, is resolved once, and the connection goes to the checked address.
"""

__lazy_modules__ = ["httpx"]

import socket
import ssl
from collections.abc import Callable, Collection
from contextlib import aclosing
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

import httpx
import psutil
import trio

from pxd.api.parsing.attachments import UnreachableAttachment, UnusableAttachment

MAX_URLS = 32
"""The maximum number of different URLs in one request."""
MAX_URL_LENGTH = 8192
MAX_REDIRECTS = 5
MAX_DOWNLOADED = 48 << 20
"""The maximum bytes of all downloads of one request."""
DOWNLOAD_TIMEOUT_S = 30.0
"""The time limit for all downloads of one request."""
_PER_URL_LIMIT_S = 15.0
"""The time limit for one URL, which leaves time for the others."""
_CONNECT_LIMIT_S = 5.0
"""The time limit for connecting to one address, which leaves time for the host's next one."""

_NAT64 = IPv6Network("64:ff9b::/96")
_GLOBAL_UNICAST = IPv6Network("2000::/3")
_RESERVED_NETWORKS = tuple(
    map(ip_network, ("192.0.0.0/24", "192.88.99.0/24", "2001::/23", "2002::/16", "3fff::/20"))
)
"""Teredo, 6to4 and other ranges of IANA's that some releases of Python take for global."""
_HEADERS = {
    "user-agent": "pxd",
    "accept": "image/png, image/jpeg, image/webp, image/gif, */*;q=0.1",
    "accept-encoding": "identity",
}


def is_public(
    address: IPv4Address | IPv6Address, local_networks: Collection[IPv4Network | IPv6Network] = ()
) -> bool:
    """Whether an address is on the internet, and in none of this machine's networks.

    The second test is needed because with IPv6, the devices in a home have global addresses.
    """
    if any(address in network for network in (*local_networks, *_RESERVED_NETWORKS)):
        return False
    if address in _NAT64:
        # A NAT64 gateway forwards to the IPv4 address in the last four bytes.
        return is_public(IPv4Address(address.packed[-4:]), local_networks)
    if address.version == 6 and address not in _GLOBAL_UNICAST:
        return False
    return address.is_global and not address.is_multicast


def list_local_networks() -> list[IPv4Network | IPv6Network]:
    """Return the networks of this machine's interfaces."""
    networks = []
    for addresses in psutil.net_if_addrs().values():
        for entry in addresses:
            if entry.family in (socket.AF_INET, socket.AF_INET6):
                address = ip_address(entry.address.partition("%")[0])
                prefix_length = int(ip_address(entry.netmask)).bit_count() if entry.netmask else 128
                # DHCPv6 gives single addresses, but their neighbors share 64 bits.
                prefix_length = min(prefix_length, 64 if address.version == 6 else 32)
                networks.append(ip_network((address, prefix_length), strict=False))
    return networks


class ImageFetcher:
    """Downloads the images of one request.

    `charge_memory` is called with the size of each chunk, and may raise to end the download.
    """

    def __init__(self, charge_memory: Callable[[int], None], *, is_enabled: bool) -> None:
        self._charge_memory = charge_memory
        self._is_enabled = is_enabled
        self._deadline = trio.current_time() + DOWNLOAD_TIMEOUT_S
        self._files: dict[str, bytes] = {}
        self._num_urls = self._num_bytes = 0

    async def fetch(self, url: str) -> bytes:
        """Download a URL, or return the earlier download of it. Raises `UnusableAttachment`."""
        if not self._is_enabled:
            raise UnusableAttachment(
                "pxd does not fetch URLs; send the image in base64, or start pxd with "
                "`pxd start --fetch-images`"
            )
        if url not in self._files:
            self._num_urls += 1
            if self._num_urls > MAX_URLS:
                raise _fetch_error(f"a request can have at most {MAX_URLS} URLs")
            try:
                with trio.fail_at(min(self._deadline, trio.current_time() + _PER_URL_LIMIT_S)):
                    self._files[url] = await self._download(url)
            except trio.TooSlowError:
                raise _fetch_error("it took too long", may_pass=True) from None
            except (httpx.InvalidURL, UnicodeError):
                raise _fetch_error("the URL is not valid") from None
            except httpx.HTTPError:
                raise _fetch_error("its server sent an invalid response", may_pass=True) from None
        return self._files[url]

    async def _download(self, text: str) -> bytes:
        url = httpx.URL(text)
        for _ in range(1 + MAX_REDIRECTS):
            # Unlike a client, a transport has no proxies, cookies, credentials or log of URLs.
            async with (
                httpx.AsyncHTTPTransport(
                    verify=await trio.to_thread.run_sync(_get_ssl_context)
                ) as transport,
                aclosing(await _get(transport, url)) as response,
            ):
                if not response.has_redirect_location:
                    return await self._read(response)
                url = url.join(response.headers["location"])
        raise _fetch_error(f"it has more than {MAX_REDIRECTS} redirects")

    async def _read(self, response: httpx.Response) -> bytes:
        if response.status_code != 200:
            status = response.status_code
            may_pass = status in (408, 429) or status >= 500
            raise _fetch_error(f"its server responded with status {status}", may_pass=may_pass)
        if response.headers.get("content-encoding", "identity").lower() != "identity":
            raise _fetch_error("its server sent a compressed response")
        file = bytearray()
        async for chunk in response.aiter_raw():
            self._num_bytes += len(chunk)
            if self._num_bytes > MAX_DOWNLOADED:
                raise _fetch_error(f"a request can download {MAX_DOWNLOADED >> 20} MiB at most")
            self._charge_memory(len(chunk))
            file += chunk
        return bytes(file)


def _fetch_error(why: str, *, may_pass: bool = False) -> UnusableAttachment:
    kind = UnreachableAttachment if may_pass else UnusableAttachment
    return kind(f"the image could not be fetched: {why}")


@cache
def _get_ssl_context() -> ssl.SSLContext:
    return httpx.create_ssl_context()


async def _get(transport: httpx.AsyncHTTPTransport, url: httpx.URL) -> httpx.Response:
    """Send a GET to the first of the host's public addresses that accepts a connection.

    Raises `UnusableAttachment` and `httpx.HTTPError`.
    """
    if url.scheme not in ("http", "https") or not url.raw_host or url.userinfo:
        raise _fetch_error("a URL needs http or https and a host, and must not contain a password")
    if len(str(url)) > MAX_URL_LENGTH or not 0 <= (url.port or 0) < 1 << 16:
        raise _fetch_error("the URL is not valid")
    host = url.raw_host.decode()
    for address in await _resolve_public_addresses(host):
        request = httpx.Request(
            "GET",
            url.copy_with(host=address),
            headers=_HEADERS | {"host": url.netloc.decode()},
            # The certificate is checked against this name, too.
            extensions={"sni_hostname": host, "timeout": {"connect": _CONNECT_LIMIT_S}},
        )
        try:
            return await transport.handle_async_request(request)
        except (httpx.ConnectError, httpx.ConnectTimeout):
            continue
    raise _fetch_error("its server cannot be reached, or has no valid certificate", may_pass=True)


async def _resolve_public_addresses(host: str) -> list[str]:
    """Resolve a host. Raises `UnusableAttachment` unless all its addresses are public.

    Unknown and private hosts get the same message, which hides which private names exist.
    """
    try:
        address_infos = await trio.socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        address_infos = []
    addresses = [str(sockaddr[0]) for _, _, _, _, sockaddr in address_infos]
    local_networks = list_local_networks()
    all_public = all(is_public(ip_address(address), local_networks) for address in addresses)
    if not addresses or not all_public:
        raise _fetch_error("its host is unknown, or is not a public address", may_pass=True)
    return addresses
