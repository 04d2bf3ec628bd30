"""Stands in for `Libp2pNetwork`, with its timing: silence is noticed after nine seconds, data
outlasts a shorter gap as on TCP, a port without a process refuses, and dials back off."""

import math
from collections import defaultdict, deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import trio

from pxd import framing, wire
from pxd.identity import Keyring
from pxd.p2p.connect.host import Route
from pxd.p2p.discovery.mdns import DiscoveryStatus
from pxd.p2p.network import CallFailed, CallTimeout, Method, NetworkError, PeerUnreachable
from pxd.p2p.rpc_calls import RpcServer, decode_response, encode_message
from tests.simulation.kernel import Call

if TYPE_CHECKING:
    from tests.simulation.machine import Machine

TICK_S = 0.5
SILENCE_S = 9.0
DIAL_S = 5.0
CAST_S = 3.0
MAX_BACKOFF_S = 30.0
BYTES_PER_S = {wire.Filler: 100e6, wire.Weights: 256 << 10}
"""The models' files are tiny, so weights travel slowly."""


class Connection:
    """One end of a connection."""

    def __init__(self, network: "Network", peer: str) -> None:
        self.network = network
        self.peer = peer
        self.remote = self
        self.is_open = True
        self.has_sent_frames = False
        self.silent_s = 0.0
        self.responses: dict[trio.Event, bytes | Exception | None] = {}
        self.frames, self._incoming = trio.open_memory_channel(math.inf)
        self._arrives_at = 0.0
        self._unsent: deque[tuple[Call, tuple]] = deque()
        self._scopes: list[trio.CancelScope] = []

    def send(self, call: Call, *args: object) -> None:
        """Have `call` run in the other end's process, in order."""
        if self.is_open:
            self._unsent.append((call, args))
            if len(self._unsent) == 1:
                self.flush()

    def flush(self) -> None:
        here = self.network.machine
        there = self.remote.network.machine
        world = here.world
        while self._unsent and here.reaches(there):
            delay = 0 if here is there else here.latency_s + there.latency_s
            self._arrives_at = max(self._arrives_at, world.now + delay * world.rng.uniform(1, 1.2))
            post = self.remote.network.process.run_sync_soon
            world.call_at(self._arrives_at, post, self.remote.receive, *self._unsent.popleft())

    def receive(self, call: Call, args: tuple) -> None:
        if self.is_open:
            call(*args)

    def start_soon(self, work: Call, *args: object) -> None:
        async def run() -> None:
            with scope:
                await work(*args)
            self._scopes.remove(scope)

        if self.network.nursery:
            scope = trio.CancelScope()
            self._scopes.append(scope)
            self.network.nursery.start_soon(run)

    def close(self) -> None:
        if not self.is_open:
            return
        self.is_open = False
        for scope in self._scopes:
            scope.cancel()
        for done in list(self.responses):
            self.finish_call(done, PeerUnreachable(f"lost the connection to {self.peer}"))
        self.network.on_closed(self)

    def start_call(
        self, method: Method, request: object, timeout: float, done: trio.Event | None
    ) -> None:
        remote = self.remote
        self.send(
            remote.start_soon, remote.answer, method.name, encode_message(request), timeout, done
        )

    async def answer(
        self, name: str, payload: bytes, timeout: float, done: trio.Event | None
    ) -> None:
        with trio.move_on_after(timeout):
            try:
                response = await self.network.rpc.dispatch(self.peer, name, payload)
            except CallFailed as error:
                response = error
            if done is not None:
                self.send(self.remote.finish_call, done, response)

    def finish_call(self, done: trio.Event, response: bytes | Exception) -> None:
        if done in self.responses and not done.is_set():
            self.responses[done] = response
            done.set()

    async def read_frames(self) -> None:
        async for header, body in self._incoming:
            frame = framing.decode_header(
                header[framing.PREFIX_SIZE :], len(body), framing.frame_decoder
            )
            if body and not self.network.wants_body(self.peer, frame):
                body = b""
            try:
                await self.network.handle_frame(self.peer, frame, body)
            except framing.WireError:
                self.close()


class Network:
    def __init__(self, machine: "Machine") -> None:
        self.machine = machine
        self.process = machine.process
        self.peer_id = machine.id
        self.identity = None
        self.nursery: trio.Nursery | None = None
        self.rpc = RpcServer()
        self.serve = self.rpc.add
        self.copied = trio.Event()
        self.backoff: dict[str, tuple[float, float]] = {}
        """When to dial each peer, and the pause after that."""
        self.ring: Keyring | None = None
        self._banned: frozenset[str] = frozenset()
        self._connections: dict[str, Connection] = {}
        self._loopback = Connection(self, self.peer_id)
        self._lost_peers: set[str] = set()
        self._handlers: dict[str, list[Call]] = defaultdict(list)
        self.on_peer = self._handlers["peer"].append
        self.on_vanished = self._handlers["vanished"].append
        self.on_frames_lost = self._handlers["frames-lost"].append

    async def run(self, *, task_status: trio.TaskStatus) -> None:
        world = self.machine.world
        async with trio.open_nursery() as self.nursery:
            self._loopback.start_soon(self._loopback.read_frames)
            self.machine.network = self
            world.call_later(world.rng.uniform(0.05, TICK_S), self._tick)
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self.nursery = None

    def _notify(self, kind: str, *args: object) -> None:
        for handler in self._handlers[kind] if self.nursery else ():
            handler(*args)

    def _tick(self) -> None:
        """Do the work of TCP, of the muxer's pings and of the reconnector."""
        here = self.machine
        if here.network is not self:
            return
        here.world.call_later(TICK_S, self._tick)
        if not here.is_awake:
            return
        for peer, there in here.lan.items():
            dial_at, pause_s = self.backoff.get(peer, (0.0, TICK_S))
            if connection := self._connections.get(peer):
                remote = connection.remote
                is_gone = not remote.is_open or there.network is not remote.network
                is_heard = there.reaches(here) and not is_gone
                connection.silent_s = 0 if is_heard else connection.silent_s + TICK_S
                connection.flush()
                if connection.silent_s > SILENCE_S or (is_gone and here.talks_with(there)):
                    self.process.run_sync_soon(connection.close)
            elif there is not here and dial_at <= here.world.now:
                self.backoff[peer] = here.world.now + pause_s, min(MAX_BACKOFF_S, 2 * pause_s)
                self.process.run_sync_soon(self._dial, peer)

    def _dial(self, peer: str) -> bool:
        """Return whether the peer's machine has answered at all."""
        there = self.machine.lan[peer]
        if peer in self._connections or not self.machine.talks_with(there):
            return peer in self._connections
        if there.network:
            connection = Connection(self, peer)
            connection.remote = Connection(there.network, self.peer_id)
            connection.remote.remote = connection
            there.process.run_sync_soon(there.network.admit, connection.remote)
            self.admit(connection)
        elif peer in self._lost_peers:
            self._notify("vanished", peer)
        return True

    def admit(self, connection: Connection) -> None:
        if old := self._connections.get(connection.peer):
            old.close()
        self._connections[connection.peer] = connection
        connection.start_soon(connection.read_frames)
        self._notify("peer", connection.peer, True)

    def on_closed(self, connection: Connection) -> None:
        peer = connection.peer
        del self._connections[peer]
        self._lost_peers.add(peer)
        self.backoff.pop(peer, None)
        self._notify("peer", peer, False)
        if connection.has_sent_frames:
            self._notify("frames-lost", peer)

    async def _connect(self, peer: str) -> Connection:
        if peer == self.peer_id:
            return self._loopback
        if peer not in self._connections:
            with trio.move_on_after(DIAL_S):
                await trio.sleep(0.03)
                while not self._dial(peer):
                    await trio.sleep(1)
        if peer not in self._connections:
            raise PeerUnreachable(f"{peer} cannot be reached")
        return self._connections[peer]

    async def call(self, peer: str, method: Method, request: object, *, timeout: float) -> Any:
        with trio.move_on_after(timeout):
            connection = await self._connect(peer)
            done = trio.Event()
            connection.responses[done] = None
            connection.start_call(method, request, timeout, done)
            try:
                await done.wait()
            finally:
                response = connection.responses.pop(done)
            if isinstance(response, Exception):
                raise response
            return decode_response(method, response)
        raise CallTimeout(f"{method.name}: no answer from {peer} within {timeout:g} s")

    def cast(self, peer: str, method: Method, message: object) -> None:
        async def dial_first() -> None:
            with suppress(NetworkError):  # A cast may be lost.
                await self.call(peer, method, message, timeout=CAST_S)

        if connection := self._connections.get(peer):
            connection.start_call(method, message, math.inf, None)
        elif self.nursery:
            self.nursery.start_soon(dial_first)

    async def send(self, peer: str, frame: wire.Frame, body: wire.Buffer = b"") -> None:
        seconds = len(body) / BYTES_PER_S.get(type(frame), math.inf)
        if isinstance(frame, wire.Step) and body and peer != self.peer_id:
            seconds += sum(row.num_tokens for row in frame.rows) * self.machine.hidden_state_s
        await trio.sleep(seconds)
        connection = await self._connect(peer)
        connection.has_sent_frames = True
        encoded = framing.encode(frame, len(body)), bytes(body)
        connection.send(connection.remote.frames.send_nowait, encoded)

    def on_frame(self, handler: Call, wants_body: Call) -> None:
        self.handle_frame = handler
        self.wants_body = wants_body

    def admits(self, other: "Network") -> bool:
        """Whether a handshake would succeed, as far as this side is concerned."""
        if self.ring is None or other.ring is None:
            return True
        now = self.machine.world.wall_clock()
        shares_key = not set(self.ring.keys(now)).isdisjoint(other.ring.keys(now))
        return shares_key and other.peer_id not in self._banned

    def set_keys(self, ring: Keyring) -> None:
        self.ring = ring

    async def set_banned(self, banned: frozenset[str]) -> None:
        self._banned = banned
        for peer in sorted(banned):
            self.disconnect(peer)

    def disconnect(self, peer: str) -> None:
        if connection := self._connections.get(peer):
            connection.close()

    def peers(self) -> frozenset[str]:
        return frozenset(self._connections)

    def host_of(self, peer: str) -> str | None:
        return peer if peer in self._connections else None

    def route_of(self, peer: str) -> Route | None:
        return Route(peer, peer) if peer in self._connections else None

    def discovery(self) -> DiscoveryStatus:
        return DiscoveryStatus("", (), ())

    wait_for_network_change = staticmethod(trio.sleep_forever)
    addresses = circuit_addresses = refusals = learn = use_relays = lambda *_: ()
