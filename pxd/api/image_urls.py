"""Downloads the images that a request names by URL, if the node allows that.

A node stands inside a private network, which a client must not reach through it (SSRF). So each
URL, also that of a redirect, is resolved once, and the connection goes to the checked address.
"""

import socket
import ssl
from collections.abc import Callable, Collection
from contextlib import aclosing
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

import httpx
import psutil
import trio

from pxd.api.attachments import UnusableAttachment

MAX_URLS = 32
"""Of one request."""
MAX_URL_LENGTH = 8192
MAX_REDIRECTS = 5
MAX_DOWNLOADED = 48 << 20
"""Bytes of all images of a request."""
DOWNLOAD_TIMEOUT_S = 30.0
"""For all images of a request."""
_URL_S, _CONNECT_S = 15.0, 5.0
"""One URL leaves time for the others, and one address for a host's next one."""

_NAT64, _GLOBAL_UNICAST = IPv6Network("64:ff9b::/96"), IPv6Network("2000::/3")
_SPECIAL = tuple(
    map(ip_network, ("192.0.0.0/24", "192.88.99.0/24", "2001::/23", "2002::/16", "3fff::/20"))
)
"""Teredo, 6to4 and other ranges of IANA's that some releases of Python take for global."""
_HEADERS = {
    "user-agent": "pxd",
    "accept": "image/png, image/jpeg, image/webp, image/gif, */*;q=0.1",
    "accept-encoding": "identity",
}


def is_public(
    address: IPv4Address | IPv6Address, own: Collection[IPv4Network | IPv6Network] = ()
) -> bool:
    """Whether an address is on the internet, and in none of this machine's `own` networks. With
    IPv6, the devices of a home have global addresses."""
    if any(address in network for network in (*own, *_SPECIAL)):
        return False
    if address in _NAT64:
        return is_public(IPv4Address(address.packed[-4:]), own)
    if address.version == 6 and address not in _GLOBAL_UNICAST:
        return False
    return address.is_global and not address.is_multicast


def own_networks() -> list[IPv4Network | IPv6Network]:
    networks = []
    for addresses in psutil.net_if_addrs().values():
        for each in addresses:
            if each.family in (socket.AF_INET, socket.AF_INET6):
                address = ip_address(each.address.partition("%")[0])
                bits = int(ip_address(each.netmask)).bit_count() if each.netmask else 128
                # DHCPv6 gives single addresses, but their neighbours share 64 bits.
                bits = min(bits, 64 if address.version == 6 else 32)
                networks.append(ip_network((address, bits), strict=False))
    return networks


class ImageFetcher:
    """Downloads the images of one request. `hold` is told of all bytes, and may raise."""

    def __init__(self, hold: Callable[[int], None], *, allowed: bool) -> None:
        self._hold, self._allowed = hold, allowed
        self._deadline = trio.current_time() + DOWNLOAD_TIMEOUT_S
        self._files: dict[str, bytes] = {}
        self._urls = self._bytes = 0

    async def fetch(self, url: str) -> bytes:
        """Raises `UnusableAttachment`."""
        if not self._allowed:
            raise UnusableAttachment(
                "this node does not fetch URLs; send the image in base64, or start the node with "
                "`pxd start --fetch-images`"
            )
        if url not in self._files:
            self._urls += 1
            if self._urls > MAX_URLS:
                raise _failed(f"a request can have at most {MAX_URLS} URLs")
            try:
                with trio.fail_at(min(self._deadline, trio.current_time() + _URL_S)):
                    self._files[url] = await self._follow(url)
            except trio.TooSlowError:
                raise _failed("it took too long") from None
            except (httpx.InvalidURL, UnicodeError):
                raise _failed("the URL is not valid") from None
            except httpx.HTTPError:
                raise _failed("its server sent an invalid response") from None
        return self._files[url]

    async def _follow(self, text: str) -> bytes:
        url = httpx.URL(text)
        for _ in range(1 + MAX_REDIRECTS):
            # Unlike a client, a transport has no proxies, cookies, credentials or log of URLs.
            async with (
                httpx.AsyncHTTPTransport(verify=await trio.to_thread.run_sync(_tls)) as transport,
                aclosing(await _get(transport, url)) as response,
            ):
                if not response.has_redirect_location:
                    return await self._read(response)
                url = url.join(response.headers["location"])
        raise _failed(f"it has more than {MAX_REDIRECTS} redirects")

    async def _read(self, response: httpx.Response) -> bytes:
        if response.status_code != 200:
            raise _failed(f"its server responded with status {response.status_code}")
        if response.headers.get("content-encoding", "identity").lower() != "identity":
            raise _failed("its server sent a compressed response")
        file = bytearray()
        async for piece in response.aiter_raw():
            self._bytes += len(piece)
            if self._bytes > MAX_DOWNLOADED:
                raise _failed(f"a request can download {MAX_DOWNLOADED >> 20} MiB at most")
            self._hold(len(piece))
            file += piece
        return bytes(file)


def _failed(why: str) -> UnusableAttachment:
    return UnusableAttachment(f"the image could not be fetched: {why}")


@cache
def _tls() -> ssl.SSLContext:
    return httpx.create_ssl_context()


async def _get(transport: httpx.AsyncHTTPTransport, url: httpx.URL) -> httpx.Response:
    """Raises `UnusableAttachment` and `httpx.HTTPError`."""
    if url.scheme not in ("http", "https") or not url.raw_host or url.userinfo:
        raise _failed("a URL needs http or https and a host, and must not contain a password")
    if len(str(url)) > MAX_URL_LENGTH or not 0 <= (url.port or 0) < 1 << 16:
        raise _failed("the URL is not valid")
    host = url.raw_host.decode()
    for address in await _public_addresses(host):
        request = httpx.Request(
            "GET",
            url.copy_with(host=address),
            headers=_HEADERS | {"host": url.netloc.decode()},
            # The certificate is checked against this name, too.
            extensions={"sni_hostname": host, "timeout": {"connect": _CONNECT_S}},
        )
        try:
            return await transport.handle_async_request(request)
        except (httpx.ConnectError, httpx.ConnectTimeout):
            continue
    raise _failed("its server cannot be reached, or has no valid certificate")


async def _public_addresses(host: str) -> list[str]:
    """Raises `UnusableAttachment`, in words that do not tell which private names exist."""
    try:
        found = await trio.socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        found = []
    addresses, own = [str(each[4][0]) for each in found], own_networks()
    if not addresses or not all(is_public(ip_address(each), own) for each in addresses):
        raise _failed("its host is unknown, or is not a public address")
    return addresses
