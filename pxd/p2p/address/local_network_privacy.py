"""Finds out whether macOS bars this process from the local network (Apple's TN3179).

Since macOS 15, that takes a permission of the app that started the process; Terminal, SSH and
launchd's daemons need none. There is no call that asks for it, and a denial looks like a missing
route. Connections that others open still work.
"""

import errno
import socket
import sys

from pxd.p2p.address.own_addresses import Medium, local_addresses

LOCAL_NETWORK_DENIED = "macOS does not let pxd use the local network"
LOCAL_NETWORK_REMEDY = (
    "allow the app that started pxd in System Settings > Privacy & Security > Local Network, or "
    "run pxd in Terminal. The service from `pxd service install` needs no permission"
)

_PROBE_DESTINATION = ("224.0.0.251", 9)
"""The mDNS multicast group, which routers do not forward, and the discard port."""


def is_local_network_denied() -> bool:
    """Return whether macOS denies this process access to the local network.

    Multicast needs no route, so "no route" on every interface means a denial.
    """
    on_mac = sys.platform == "darwin"
    if not on_mac:
        return False
    # Probe only physical interfaces: no loopback, container bridges or VPNs.
    hosts = [
        local.host
        for local in local_addresses()
        if local.ip.version == 4
        and not local.is_host_internal
        and local.medium is not Medium.TUNNEL
    ]
    return bool(hosts) and all(map(_has_no_route, hosts))


def _has_no_route(host: str) -> bool:
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.setblocking(False)
            probe.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(host))
            probe.sendto(b"\0", _PROBE_DESTINATION)
    except OSError as error:
        return error.errno == errno.EHOSTUNREACH
    return False
