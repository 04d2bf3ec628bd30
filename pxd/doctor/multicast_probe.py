"""Sends one harmless mDNS query on each interface, to see whether multicast comes back."""

import secrets
import socket
import struct
import sys
from collections.abc import Sequence

import msgspec
import trio

from pxd.doctor.facts import is_virtual_interface
from pxd.p2p.address.own_addresses import LocalAddress

GROUP = "224.0.0.251"
PORT = 5353
WAIT_S = 1.0
TRIES = 2


class MulticastResult(msgspec.Struct, frozen=True):
    """The test of one interface. `failure` is empty if the packet came back. `responders` are the
    hosts of other pxd nodes that answered the query."""

    interface: LocalAddress
    failure: str = ""
    responders: tuple[str, ...] = ()


def build_query() -> bytes:
    """Build a DNS query for `_pxd._tcp.local`, with a random id by which to recognize it."""
    name = b"".join(bytes([len(part)]) + part for part in (b"_pxd", b"_tcp", b"local")) + b"\0"
    # No flags, one question, and no records.
    header = secrets.token_bytes(2) + struct.pack(">HHHHH", 0, 1, 0, 0, 0)
    return header + name + struct.pack(">HH", 12, 1)  # Type PTR, class IN.


async def probe_interface(interface: LocalAddress) -> MulticastResult:
    """Send a query on one interface, and listen for it and for answers.

    Waits `WAIT_S` for each of up to `TRIES` attempts.
    """
    local_ip = socket.inet_aton(interface.host)
    try:
        with (
            trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver,
            trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender,
        ):
            receiver.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            receiver.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            membership = socket.inet_aton(GROUP) + local_ip
            receiver.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
            sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, local_ip)
            sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 255)
            # On macOS a socket bound to the group does not receive what this machine sends.
            await receiver.bind(("" if sys.platform == "darwin" else GROUP, PORT))
            await sender.bind((interface.host, 0))
            return await _exchange(interface, receiver, sender)
    except OSError as error:
        return MulticastResult(interface, str(error.strerror or error))


async def _exchange(
    interface: LocalAddress, receiver: trio.socket.SocketType, sender: trio.socket.SocketType
) -> MulticastResult:
    packet = build_query()
    responders: set[str] = set()
    came_back = trio.Event()
    failure = f"a packet sent to {GROUP} port {PORT} did not come back"

    async def listen() -> None:
        while True:
            data, _ = await receiver.recvfrom(2048)
            if data == packet:
                came_back.set()

    async def collect() -> None:
        while True:
            data, source = await sender.recvfrom(4096)
            # Answers to a query from a port other than 5353 repeat its id (RFC 6762, 6.7).
            if data[:2] == packet[:2] and b"_pxd" in data and source[0] != interface.host:
                responders.add(source[0])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(listen)
        nursery.start_soon(collect)
        for _ in range(TRIES):
            try:
                await sender.sendto(packet, (GROUP, PORT))
            except OSError as error:
                # A firewall rule for outgoing packets causes this error.
                reason = error.strerror or error
                failure = f"a packet to {GROUP} port {PORT} could not be sent ({reason})"
                break
            with trio.move_on_after(WAIT_S):
                await came_back.wait()
                # Use the rest of the time for answers from others.
                await trio.sleep(WAIT_S)
            if came_back.is_set():
                break
        nursery.cancel_scope.cancel()
    return MulticastResult(
        interface, "" if came_back.is_set() else failure, tuple(sorted(responders))
    )


async def probe_interfaces(interfaces: Sequence[LocalAddress]) -> list[MulticastResult]:
    """Test all interfaces at once. Failures on tunnels and inner networks are normal and left
    out."""
    results: list[MulticastResult] = []

    async def test_interface(interface: LocalAddress) -> None:
        result = await probe_interface(interface)
        if not (result.failure and is_virtual_interface(interface)):
            results.append(result)

    async with trio.open_nursery() as nursery:
        for interface in interfaces:
            nursery.start_soon(test_interface, interface)
    return sorted(results, key=lambda result: result.interface.interface)
