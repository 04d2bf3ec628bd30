"""Links with a configurable delay and rate between programs on this machine.

Every program has a network namespace with a TUN interface. A thread carries the packets from one to
the other and delays them: netem, which could do the same, is missing in many kernels.
Without a delay, a packet takes about 30 µs.
"""

import ctypes
import heapq
import itertools
import math
import os
import select
import shutil
import socket
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Self

import psutil

from tests.checks import netns
from tests.checks.bench.in_namespace import VNET_HEADER_BYTES, open_tun
from tests.support.errors import BenchError, CannotRun
from tests.support.processes import Program

NETWORK = "10.213.77"
PACKET_BYTES = VNET_HEADER_BYTES + 65536
FRAME_BYTES = 1500
SHARED_MEDIUM = -1
ATTACH_TIMEOUT_S = 30.0
MAX_LATE_S = 100e-6
PR_SET_TIMERSLACK = 29


class Switch:
    """Carries IPv4 packets between TUN interfaces, each after `delay_s`.

    A context manager; it owns the descriptors that it is given.
    """

    def __init__(self) -> None:
        self.delay_s = 0.0
        self.bits_per_s = math.inf
        self.is_shared = False
        """Whether all senders share that rate, as on Wi-Fi."""
        self._busy_until: defaultdict[int, float] = defaultdict(float)
        """By a sender's descriptor, and for `SHARED_MEDIUM`."""
        self._late_s = 0.0
        """How late its thread usually wakes up. It aims that much earlier."""
        self._ports: dict[bytes, int] = {}
        self._under_way: list[tuple[float, int, int, bytes]] = []
        self._numbers = itertools.count()
        self._hosts = itertools.count(1)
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

    def address(self) -> str:
        """An unused address."""
        return f"{NETWORK}.{next(self._hosts)}"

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
                due = self._transmit(descriptor, len(packet), now) + self.delay_s - self._late_s
                heapq.heappush(self._under_way, (due, next(self._numbers), receiver, packet))

    def _transmit(self, sender: int, size: int, now: float) -> float:
        """Return when a packet has left its sender. A single frame waits for no other sender."""
        medium = SHARED_MEDIUM if self.is_shared and size > FRAME_BYTES else sender
        start = max(now, self._busy_until[sender], self._busy_until[medium])
        end = start + 8 * size / self.bits_per_s
        self._busy_until[sender] = self._busy_until[medium] = end
        return end

    def connect(self, machines: Sequence[netns.Machine]) -> None:
        """Carry all unicast packets between the machines of a `netns.lan` from now on."""
        for machine in machines:
            with machine.entered():
                self.add(machine.ip, open_tun(b"tun0"))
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
            self._late_s += (min(now - due, self.delay_s, MAX_LATE_S) - self._late_s) / 16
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


class Host:
    """A port of a switch for one program.

    `prefix` goes before its command and `pass_fds` with it; `attach` must be called once it runs.
    """

    def __init__(self, switch: Switch) -> None:
        self.address = switch.address()
        self._switch = switch
        self._ours, self._theirs = socket.socketpair()
        self._ours.settimeout(ATTACH_TIMEOUT_S)
        self.pass_fds = (self._theirs.fileno(),)
        enter = (sys.executable, "-m", "tests.checks.bench.in_namespace")
        self.prefix = (*enter, str(self._theirs.fileno()), self.address)

    def attach(self, program: Program) -> tuple[str, ...]:
        """Plug it in; returns what goes before a command that is to run in the same network."""
        self._theirs.close()
        with self._ours:
            try:
                _, descriptors, _, _ = socket.recv_fds(self._ours, 1, 1)
            except TimeoutError:
                descriptors = []
        if not descriptors:
            raise BenchError(f"no network namespace:\n{program.tail()}")
        os.set_blocking(descriptors[0], False)
        self._switch.add(self.address, descriptors[0])
        enter = ("nsenter", "--target", str(program.pid), "--net")
        return enter if os.geteuid() == 0 else (*enter, "--user", "--preserve-credentials")


@contextmanager
def switch(root: Path) -> Iterator[Switch]:
    """Raises `CannotRun` if this machine does not support it."""
    if not psutil.LINUX:
        raise CannotRun("links with a delay need Linux")
    if not Path("/dev/net/tun").exists():
        raise CannotRun("links with a delay need /dev/net/tun, which is missing")
    if shutil.which("nsenter") is None:
        raise CannotRun("links with a delay need nsenter, of util-linux")
    with Switch() as found:
        host = Host(found)
        probe = Program(
            "probe", (*host.prefix, "sleep", "60"), root / "probe.log", pass_fds=host.pass_fds
        )
        try:
            host.attach(probe)
        except BenchError as error:
            raise CannotRun(
                "links with a delay need network namespaces, which this user may not make here "
                f"(root may): {str(error).splitlines()[-1]}"
            ) from error
        finally:
            probe.stop()
        yield found
