"""Dials another member's addresses on request, to report which of them can be reached.

A member has proved the cluster key, but must still not use this node to scan networks. So this node
dials only addresses in the member's own record, loopback only if the member is connected over
loopback, few at a time, and rarely.
"""

import ipaddress
import logging
import math
from collections.abc import Callable, Sequence
from typing import Annotated, Literal

import msgspec
import trio
from cachetools import FIFOCache

from pxd.p2p.address.announced import MAX_ANNOUNCED, resolve_data_port
from pxd.p2p.address.multiaddrs import Address, parse_peer_addresses, strip_zone
from pxd.p2p.address.own_addresses import LocalAddress, local_addresses
from pxd.p2p.address.path_ranking import rank_addresses
from pxd.p2p.network import CallFailed, Method
from pxd.p2p.transport.noise import Libp2pIdentity, TcpStream
from pxd.p2p.transport.tcp import find_root_cause
from pxd.token_bucket import TokenBucket

log = logging.getLogger(__name__)

MAX_ADDRESSES = 16
PROBE_TIMEOUT = 3.0
"""In seconds."""
MAX_CONCURRENT_REQUESTS = 4
# A peer may ask `BURST` times in a row, and then once per `REFILL_SECONDS`.
BURST = 5
REFILL_SECONDS = 10.0
MAX_REQUESTERS = 1024

Outcome = Literal["ok", "refused", "timeout", "unreachable", "other", "unknown-name", "skipped"]
"""The result of a connection attempt. `other`: a different node or program answers there.
`skipped`: this node does not dial such an address, or need not."""


class DialBack(msgspec.Struct, frozen=True):
    """Asks for connections to all addresses in the caller's record, and to its data port there."""

    data_port: Annotated[int, msgspec.Meta(ge=0, le=65535)]
    """The port for activations and weights; 0 to leave it unchecked."""
    listen_port: Annotated[int, msgspec.Meta(ge=0, le=65535)] = 0
    """Addresses with another port are forwarded ones; see `resolve_data_port`."""


class DialResult(msgspec.Struct, frozen=True, array_like=True):
    """The results for one address: for the listen port, and for the data port on the same host."""

    address: Annotated[str, msgspec.Meta(max_length=512)]
    listen: Outcome
    data: Outcome


class DialBackResponse(msgspec.Struct, frozen=True):
    results: Annotated[tuple[DialResult, ...], msgspec.Meta(max_length=MAX_ADDRESSES)]


DIAL = Method("pxd.reach.dial", DialBack, DialBackResponse)


async def probe(
    host: str, port: int, peer: str = "", identity: Libp2pIdentity | None = None
) -> Outcome:
    """Connect anew and see whether anything answers or, with an `identity`, whether `peer` does.

    Takes at most `PROBE_TIMEOUT` seconds. The connection closes before the key proof, so it never
    becomes part of a session.
    """
    with trio.move_on_after(PROBE_TIMEOUT):
        try:
            stream = await trio.open_tcp_stream(host, port)
        except OSError as error:
            cause = find_root_cause(error)
            if isinstance(cause, ConnectionRefusedError):
                return "refused"
            return "timeout" if isinstance(cause, TimeoutError) else "unreachable"
        try:
            if identity:
                await identity.secure_outbound(TcpStream(stream), peer)
        except Exception:
            log.debug("what answers at %s:%d is not %s", host, port, peer, exc_info=True)
            return "other"
        finally:
            await trio.aclose_forcefully(stream)
        return "ok"
    return "timeout"


class _AddressCheck:
    """Probes the listen port and the data port at one of a peer's addresses.

    A DNS name or a link-local address has several routes. A port is "ok" if any of them works.
    """

    def __init__(self, address: Address, identity: Libp2pIdentity) -> None:
        self._address = address
        self._identity = identity
        self._listen_outcome: Outcome = "skipped"
        self._data_outcome: Outcome = "skipped"

    @property
    def result(self) -> DialResult:
        return DialResult(str(self._address), self._listen_outcome, self._data_outcome)

    async def run(
        self, request: DialBack, own_addresses: Sequence[LocalAddress], allow_loopback: bool
    ) -> None:
        address = self._address
        hosts = await _resolve_name(address.host) if address.is_dns_name else [address.host]
        if not hosts:
            self._listen_outcome = "unknown-name"
            return
        dialable = [
            address._replace(host=host)
            for host in hosts
            if is_dialable(host, allow_loopback=allow_loopback)
        ]
        data_port = resolve_data_port(address.port, request.listen_port, request.data_port)
        async with trio.open_nursery() as nursery:
            for route in rank_addresses(dialable, own_addresses):
                nursery.start_soon(self._probe_listen_port, route)
                if request.data_port:
                    nursery.start_soon(self._probe_data_port, route.host, data_port)

    async def _probe_listen_port(self, route: Address) -> None:
        outcome = await probe(route.host, route.port, route.peer, self._identity)
        if self._listen_outcome != "ok":
            self._listen_outcome = outcome

    async def _probe_data_port(self, host: str, port: int) -> None:
        outcome = await probe(host, port)
        if self._data_outcome != "ok":
            self._data_outcome = outcome


class DialBackService:
    """Serves `DIAL`. `addresses_of(peer)` returns the addresses in the peer's record as this node
    knows it; `host_of(peer)` the IP address at the other end of the connection with it."""

    def __init__(
        self,
        identity: Libp2pIdentity,
        addresses_of: Callable[[str], Sequence[str]],
        host_of: Callable[[str], str | None],
    ) -> None:
        self._identity = identity
        self._addresses_of = addresses_of
        self._host_of = host_of
        self._num_running = 0
        self._rate_limiters: FIFOCache[str, TokenBucket] = FIFOCache(MAX_REQUESTERS)

    async def serve(self, peer: str, request: DialBack) -> DialBackResponse:
        """Probe the addresses in the peer's record, and return the outcome for each.

        Raises `CallFailed`: "too-often", "busy", or "no-address" if no record is known.
        """
        announced = drop_relayed_addresses(self._addresses_of(peer))
        parsed = parse_peer_addresses(peer, announced, max_dns_names=MAX_ANNOUNCED)
        addresses = list(dict.fromkeys(parsed))[:MAX_ADDRESSES]
        if not addresses:
            raise CallFailed("no-address", "the record known here names no address")
        if self._num_running >= MAX_CONCURRENT_REQUESTS:
            raise CallFailed(
                "busy", "this machine dials back for others; ask again in some seconds"
            )
        self._check_rate_limit(peer)
        peer_ip = _parse_ip(self._host_of(peer) or "")
        self._num_running += 1
        try:
            allow_loopback = peer_ip is not None and peer_ip.is_loopback
            return await self._probe_addresses(addresses, request, allow_loopback)
        finally:
            self._num_running -= 1

    async def _probe_addresses(
        self, addresses: list[Address], request: DialBack, allow_loopback: bool
    ) -> DialBackResponse:
        """Probe both ports at all addresses in parallel."""
        own_addresses = local_addresses()
        checks = [_AddressCheck(address, self._identity) for address in addresses]
        async with trio.open_nursery() as nursery:
            for check in checks:
                nursery.start_soon(check.run, request, own_addresses, allow_loopback)
        return DialBackResponse(tuple(check.result for check in checks))

    def _check_rate_limit(self, peer: str) -> None:
        """Count a request of `peer`, and raise `CallFailed` if it asks too often."""
        now = trio.current_time()
        bucket = self._rate_limiters.get(peer) or TokenBucket(1 / REFILL_SECONDS, BURST)
        self._rate_limiters[peer] = bucket
        if not bucket.take(now):
            raise CallFailed("too-often", f"ask again in {math.ceil(bucket.ready_at() - now)} s")


async def _resolve_name(name: str) -> list[str]:
    """Return the first IP address of each family that a name has; none if the lookup fails."""
    with trio.move_on_after(PROBE_TIMEOUT):
        try:
            results = await trio.socket.getaddrinfo(name, 0, type=trio.socket.SOCK_STREAM)
        except OSError as error:
            log.debug("cannot look up %s: %s", name, error)
        else:
            # Reversed, so that the first address of a family overwrites the later ones.
            by_family = {family: str(sockaddr[0]) for family, *_, sockaddr in reversed(results)}
            return list(by_family.values())
    return []


def drop_relayed_addresses(addresses: Sequence[str]) -> tuple[str, ...]:
    """Leave out addresses through a relay, which name another node's host and port."""
    return tuple(address for address in addresses if "/p2p-circuit/" not in address)


def is_dialable(host: str, *, allow_loopback: bool) -> bool:
    """Return whether `host` can be another node's address: no multicast, and loopback only if
    allowed.

    Names do not count: by the time of the dial they could point to anything.
    """
    ip = _parse_ip(host)
    if ip is None or ip.is_multicast or ip.is_unspecified or host == "255.255.255.255":
        return False
    return allow_loopback or not ip.is_loopback


def _parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        ip = ipaddress.ip_address(strip_zone(host))
    except ValueError:
        return None
    return getattr(ip, "ipv4_mapped", None) or ip
