"""Asks the kernel which account has opened a TCP connection from this machine.

psutil cannot tell: without root, it sees only the connections of the caller's own processes.
"""

import logging
import socket
import struct
import sys
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from pxd.machine.hardware import read_sysctl

log = logging.getLogger(__name__)

# Linux: see sock_diag(7) and <linux/inet_diag.h>.
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ALL_STATES = 0xFFFFFFFF
_NO_COOKIE = b"\xff" * 8
_NETLINK_HEADER = struct.Struct("=IHH8x")  # length, type, flags
_DIAG_REQUEST = struct.Struct("=BB2xI4s16s16s4x8s")  # family, protocol, states, and the socket's id
_DIAG_REPLY = struct.Struct("=4x4s56xII")  # ports, uid, inode

# macOS: in the table, each `xinpcb_n` is followed by its `xsocket_n`.
_PCB_TABLE = "net.inet.tcp.pcblist_n"
_XSO_SOCKET = 0x01
_XSO_INPCB = 0x10
_INP_VERSION_FLAGS = {4: 0x1, 6: 0x2}
_INPCB = struct.Struct("=II36xB3x16s16s")  # length, kind, IP version, foreign and local address
_INPCB_PORTS_OFFSET = 16
_SOCKET = struct.Struct("=4xI28xi24xI")  # kind, protocol, uid


class SocketAddress(NamedTuple):
    host: IPv4Address | IPv6Address
    port: int


def find_socket_owner(client: SocketAddress, server: SocketAddress) -> int | None:
    """Return the user id of the client's end of a connection; None if that is unknown."""
    if sys.platform == "darwin":
        return find_in_pcb_table(read_sysctl(_PCB_TABLE), client, server)
    try:
        return _ask_netlink(client, server)
    except OSError as error:
        log.debug("cannot look up the account of a connection: %s", error)
        return None


def _ask_netlink(client: SocketAddress, server: SocketAddress) -> int | None:
    family = socket.AF_INET if client.host.version == 4 else socket.AF_INET6
    ports = struct.pack("!HH", client.port, server.port)
    hosts = client.host.packed, server.host.packed
    query = _DIAG_REQUEST.pack(family, socket.IPPROTO_TCP, _ALL_STATES, ports, *hosts, _NO_COOKIE)
    length = _NETLINK_HEADER.size + len(query)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as netlink:
        netlink.send(_NETLINK_HEADER.pack(length, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST) + query)
        reply = netlink.recv(8192, socket.MSG_DONTWAIT)  # The kernel replies during the `send`.
    _, kind, _ = _NETLINK_HEADER.unpack_from(reply)
    if kind != _SOCK_DIAG_BY_FAMILY:
        return None
    found_ports, uid, inode = _DIAG_REPLY.unpack_from(reply, _NETLINK_HEADER.size)
    # A socket that its program has closed has no inode, and seems to be root's. If the connection
    # is gone, the kernel may describe a listener on the client's port instead.
    return int(uid) if inode and found_ports == ports else None


def find_in_pcb_table(table: bytes, client: SocketAddress, server: SocketAddress) -> int | None:
    """Find the owner of the client's socket in macOS's table of TCP connections."""
    # Searching for the ports is far quicker than walking through thousands of records.
    ports = struct.pack("!HH", server.port, client.port)
    found_at = _INPCB_PORTS_OFFSET
    while (found_at := table.find(ports, found_at + 1)) >= 0:
        start = found_at - _INPCB_PORTS_OFFSET
        try:
            length, kind, flags, foreign, local = _INPCB.unpack_from(table, start)
            padding = -length % 8
            next_kind, protocol, uid = _SOCKET.unpack_from(table, start + length + padding)
        except struct.error:  # These bytes only look like the ports.
            continue
        if (
            (kind, next_kind, protocol) == (_XSO_INPCB, _XSO_SOCKET, socket.IPPROTO_TCP)
            and flags & _INP_VERSION_FLAGS[client.host.version]
            and local.endswith(client.host.packed)
            and foreign.endswith(server.host.packed)
        ):
            return int(uid)
    return None
