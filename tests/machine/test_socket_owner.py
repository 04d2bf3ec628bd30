"""The kernel names the account behind a connection, and never root for one that has ended."""

import ctypes
import os
import socket
import subprocess
from ipaddress import ip_address

import pytest

from pxd.machine.socket_owner import SocketAddress, find_in_pcb_table, find_socket_owner

NOBODY = 65534


def at(host: str, port: int, *_: int) -> SocketAddress:
    return SocketAddress(ip_address(host), port)


@pytest.mark.parametrize("target", ["127.0.0.1", "::ffff:127.0.0.1", "::1"])
def test_open_connection_has_an_owner_and_a_closed_one_has_none(target: str) -> None:
    host, family = ("::1", socket.AF_INET6) if target == "::1" else ("127.0.0.1", socket.AF_INET)
    try:
        listener = socket.create_server((host, 0), family=family)
        client = socket.create_connection((target, listener.getsockname()[1]))
    except OSError:
        pytest.skip("this machine has no IPv6")
    accepted, peer = listener.accept()
    with listener, accepted:
        ends = at(*peer), at(*accepted.getsockname())
        with client:
            assert find_socket_owner(*ends) == os.geteuid()
        assert find_socket_owner(*ends) is None
        assert find_socket_owner(ends[1], at(host, 9)) is None, "a listener is no client"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another account")
def test_owner_is_the_clients_account_and_not_the_servers() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        command = ["bash", "-c", f"read < /dev/tcp/127.0.0.1/{listener.getsockname()[1]}"]
        with subprocess.Popen(command, user=NOBODY, cwd="/"):
            accepted, peer = listener.accept()
            with accepted:
                assert find_socket_owner(at(*peer), at(*accepted.getsockname())) == NOBODY


def make_struct(fields: str) -> type[ctypes.Structure]:
    """Lay out fields, each as NAME:BYTES, as XNU's headers do with `#pragma pack(4)`."""
    types = {"1": ctypes.c_uint8, "2": ctypes.c_uint16, "4": ctypes.c_uint32, "8": ctypes.c_uint64}
    types["16"] = ctypes.c_uint32 * 4
    pairs = [(name, types[size]) for name, size in (field.split(":") for field in fields.split())]
    return type("Record", (ctypes.Structure,), {"_pack_": 4, "_layout_": "ms", "_fields_": pairs})


Inpcb = make_struct(
    "len:4 kind:4 inpp:8 fport:2 lport:2 ppcb:8 gencnt:8 flags:4 flow:4 vflag:1 ttl:1 p:1 "
    "faddr:16 laddr:16 tos:4 depend6:8 hops:4 flowhash:4"
)
Socket = make_struct(
    "len:4 kind:4 so:8 type:2 options:4 linger:2 state:2 pcb:8 protocol:4 family:4 qlen:2 "
    "incqlen:2 qlimit:2 timeo:2 error:2 pgid:4 oobmark:4 uid:4 last_pid:4 e_pid:4"
)


def pcb_records(local: SocketAddress, foreign: SocketAddress, uid: int, protocol: int = 6) -> bytes:
    pcb = Inpcb(ctypes.sizeof(Inpcb), 0x10, vflag=1 if local.host.version == 4 else 2)
    pcb.fport, pcb.lport = socket.htons(foreign.port), socket.htons(local.port)
    ctypes.memmove(pcb.faddr, foreign.host.packed.rjust(16, b"\0"), 16)
    ctypes.memmove(pcb.laddr, local.host.packed.rjust(16, b"\0"), 16)
    owner = Socket(ctypes.sizeof(Socket), 0x01, protocol=protocol, uid=uid)
    return bytes(pcb) + bytes(-ctypes.sizeof(Inpcb) % 8) + bytes(owner)


def test_macos_table_gives_the_owner_of_exactly_the_clients_end() -> None:
    server, client = at("127.0.0.1", 8470), at("127.0.0.1", 50000)
    server6, client6, ended = at("::1", 8470), at("::1", 50000), at("127.0.0.1", 50001)
    table = bytes(24) + pcb_records(server, client, 501)
    table += pcb_records(at("127.0.0.2", 50000), server, 502)
    table += pcb_records(client6, server6, 503) + pcb_records(client, server, 504)
    table += pcb_records(ended, server, 0, protocol=0)
    assert find_in_pcb_table(table, client, server) == 504
    assert find_in_pcb_table(table, client6, server6) == 503
    assert find_in_pcb_table(table, ended, server) is None
    assert find_in_pcb_table(table[:-200], client, server) is None
    assert find_in_pcb_table(b"", client, server) is None
