"""Links with a configurable delay and rate between simulated machines.

Every machine has a network namespace with a TUN interface. A thread carries the packets from one to
the other and delays them: netem, which could do the same, is missing in many kernels.
Without a delay, a packet takes about 30 µs.
"""

import ctypes
import fcntl
import heapq
import itertools
import math
import os
import select
import socket
import struct
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from types import TracebackType
from typing import NamedTuple, Self

from tests.checks import netns

TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
IFF_VNET_HDR = 0x4000
TUNSETOFFLOAD = 0x400454D0
TUN_F_CSUM, TUN_F_TSO4 = 0x1, 0x2
VNET_HEADER_BYTES = 10
"""What comes before each packet. With it, the segments of one write travel as one packet."""
PACKET_BYTES = VNET_HEADER_BYTES + 65536
FRAME_BYTES = 1500
SHARED_MEDIUM = -1
MAX_LATE_S = 100e-6
PR_SET_TIMERSLACK = 29


class Link(NamedTuple):
    delay_s: float  # one way
    bits_per_s: float
    is_shared: bool
    """Whether all senders share that rate, as on Wi-Fi."""


LINKS = {"gigabit": Link(150e-6, 940e6, False), "wifi": Link(2.5e-3, 300e6, True)}


def parse_link(text: str) -> Link:
    """Parse a name in `LINKS`, or RTT_MS:MBIT for a cable. Raises `ValueError`."""
    if text in LINKS:
        return LINKS[text]
    with suppress(ValueError):
        rtt_ms, mbit = map(float, text.split(":"))
        if 0 <= rtt_ms < math.inf and mbit > 0:
            return Link(rtt_ms / 2e3, mbit * 1e6, is_shared=False)
    raise ValueError(f"a link is {', '.join(LINKS)}, or RTT_MS:MBIT as in 20:100")


class Switch:
    """Carries IPv4 packets between TUN interfaces, as slowly as `link` says.

    A context manager; it owns the descriptors that it is given.
    """

    def __init__(self, link: Link) -> None:
        self.link = link
        self._busy_until: defaultdict[int, float] = defaultdict(float)
        """By a sender's descriptor, and for `SHARED_MEDIUM`."""
        self._late_s = 0.0
        """How late its thread usually wakes up. It aims that much earlier."""
        self._ports: dict[bytes, int] = {}
        self._under_way: list[tuple[float, int, int, bytes]] = []
        self._numbers = itertools.count()
        self._wake_read, self._wake_write = os.pipe()
        self._over = False
        self._thread = threading.Thread(target=self._run, name="switch")

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._over = True
        os.write(self._wake_write, b".")
        self._thread.join()
        for descriptor in (*self._ports.values(), self._wake_read, self._wake_write):
            os.close(descriptor)

    def add(self, address: str, descriptor: int) -> None:
        self._ports = {**self._ports, socket.inet_aton(address): descriptor}
        os.write(self._wake_write, b".")

    def _run(self) -> None:
        _wake_on_time()
        while not self._over:
            timeout = None
            if self._under_way:
                timeout = max(self._under_way[0][0] - time.monotonic(), 0.0)
            ports = list(self._ports.values())
            ready, _, _ = select.select([self._wake_read, *ports], [], [], timeout)
            for descriptor in ready:
                if descriptor == self._wake_read:
                    os.read(descriptor, 64)
                else:
                    self._take(descriptor)
            self._deliver()

    def _take(self, descriptor: int) -> None:
        now = time.monotonic()
        while True:
            try:
                packet = os.read(descriptor, PACKET_BYTES)
            except BlockingIOError:
                return
            except OSError:
                # The namespace is gone; its descriptor stays readable for ever.
                self._ports = {k: v for k, v in self._ports.items() if v != descriptor}
                os.close(descriptor)
                return
            header = packet[VNET_HEADER_BYTES : VNET_HEADER_BYTES + 20]
            receiver = self._ports.get(header[16:]) if header[0] >> 4 == 4 else None
            if receiver is not None:
                sent_at = self._transmit(descriptor, len(packet), now)
                due = sent_at + self.link.delay_s - self._late_s
                heapq.heappush(self._under_way, (due, next(self._numbers), receiver, packet))

    def _transmit(self, sender: int, size: int, now: float) -> float:
        """Return when a packet has left its sender. A single frame waits for no other sender."""
        medium = SHARED_MEDIUM if self.link.is_shared and size > FRAME_BYTES else sender
        start = max(now, self._busy_until[sender], self._busy_until[medium])
        end = start + 8 * size / self.link.bits_per_s
        self._busy_until[sender] = self._busy_until[medium] = end
        return end

    def connect(self, machines: Sequence[netns.Machine]) -> None:
        """Carry all unicast packets between the machines of a `netns.lan` from now on."""
        for machine in machines:
            with machine.entered():
                self.add(machine.ip, _open_tun(b"tun0"))
            machine.sh("ip", "link", "set", "tun0", "addrgenmode", "none", "txqueuelen", "10000")
            machine.sh("ip", "link", "set", "tun0", "up")
            for interface in ("all", "tun0"):
                machine.sh("sysctl", "-qw", f"net.ipv4.conf.{interface}.rp_filter=0")
        for machine, other in itertools.permutations(machines, 2):
            machine.sh("ip", "route", "add", f"{other.ip}/32", "dev", "tun0", "src", machine.ip)

    def _deliver(self) -> None:
        now = time.monotonic()
        while self._under_way and self._under_way[0][0] <= now:
            due, _, receiver, packet = heapq.heappop(self._under_way)
            self._late_s += (min(now - due, self.link.delay_s, MAX_LATE_S) - self._late_s) / 16
            try:
                os.write(receiver, packet)
            except OSError:
                # The receiver is gone.
                continue


def _wake_on_time() -> None:
    """By default Linux wakes a thread up to 50 µs late, and on a busy core milliseconds."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_TIMERSLACK, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        with suppress(PermissionError):  # Only root may.
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))


def _open_tun(name: bytes) -> int:
    """Make a TUN interface in this thread's network namespace; returns the other end."""
    other_end = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    mode = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR
    fcntl.ioctl(other_end, TUNSETIFF, struct.pack("16sH22x", name, mode))
    fcntl.ioctl(other_end, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    return other_end
