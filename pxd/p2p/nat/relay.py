"""Connects two members through a third one.

Every member relays. Those that were started with ``--relay`` are asked early in each dial. Others
are asked last, and only for a peer that is known to be alive, as behind two firewalls.

The caller opens a stream to the relay and names the member that it wants. The relay opens a stream
to that member and names the caller. From then on it copies bytes both ways. The two ends speak
Noise and prove the key over it as over TCP. The relay sees how much they send and when, but not
what, and cannot impersonate anybody: each end checks the other's peer id, and its own list of bans.

A relay buffers at most a window of bytes per direction, waits for a slow end, and never uses
another relay, so there are no chains and no loops.

One relayed connection is a *circuit*. `RelayClient` is both of its ends, and `RelayServer` the
middle. `Connection.relay` is set if that connection is itself relayed. Timeouts are in seconds.
"""

import contextlib
import hashlib
import logging
from collections import Counter
from typing import Annotated, Literal

import msgspec
import trio

from pxd.p2p.address.multiaddrs import Address, parse_address
from pxd.p2p.connect.host import Connection, DialFailed, Host, Route
from pxd.p2p.connect.key_proof import Admission
from pxd.p2p.connect.sessions import Sessions
from pxd.p2p.rpc_calls import pack, read_message
from pxd.p2p.transport.yamux import StreamClosed, YamuxStream

log = logging.getLogger(__name__)

HOP_PROTOCOL = "/pxd/relay/hop/1"
"""From the caller to the relay."""
STOP_PROTOCOL = "/pxd/relay/stop/1"
"""From the relay to the member that is called."""

HANDSHAKE_TIMEOUT = 5.0
MESSAGE_LIMIT = 256
"""The maximum bytes of a handshake message: a peer id or an `Outcome`."""
WINDOW = 256 * 1024
"""The maximum bytes that each end of a circuit buffers, and the relay in each direction."""

MAX_FALLBACK_RELAYS = 3
"""How many members that were not chosen as relays are asked in one dial."""

CIRCUIT_SEPARATOR = "/p2p-circuit/p2p/"

Outcome = Literal["connected", "full", "denied", "silent", "unknown"]
_REFUSAL_MESSAGES: dict[Outcome, str] = {
    "full": "is relaying as many connections as it can",
    "denied": "does not relay this connection",
    "silent": "got no answer from there",
    "unknown": "is not connected with it",
}

_peer_decoder = msgspec.msgpack.Decoder(Annotated[str, msgspec.Meta(min_length=1, max_length=128)])
_outcome_decoder: msgspec.msgpack.Decoder[Outcome] = msgspec.msgpack.Decoder(Outcome)


async def _request_circuit(stream: YamuxStream, peer: str) -> Outcome:
    """Ask the other end to connect `stream` with `peer`, and return the outcome."""
    stream.window = WINDOW
    await stream.write(pack(peer))
    return await read_message(stream, _outcome_decoder, MESSAGE_LIMIT)


async def _read_circuit_request(stream: YamuxStream) -> str:
    stream.window = WINDOW
    with trio.fail_after(HANDSHAKE_TIMEOUT):
        return await read_message(stream, _peer_decoder, MESSAGE_LIMIT)


class RelayClient:
    """Dials peers through relays, and accepts peers that come through a relay."""

    def __init__(self, host: Host, sessions: Sessions, ticket_relays: frozenset[str]) -> None:
        self.chosen_relays: frozenset[str] = frozenset()
        """The peer ids of the members that were chosen as relays."""
        self.ticket_relays = ticket_relays
        """The peer ids of the relays in the ticket with which this node joined."""
        self.alive_members: frozenset[str] = frozenset()
        """The peer ids of the members that answer pings, perhaps only those of other members."""
        self._host = host
        self._sessions = sessions

    def rank_relays(self, peer: str) -> list[Connection]:
        """Return the connections with relays that may lead to `peer`.

        Both ends get the same order and so meet at one relay. Orders differ between pairs.
        """
        return self._rank(self.chosen_relays | self.ticket_relays, peer)

    def rank_fallback_relays(self, peer: str) -> list[Connection]:
        """Return the connections with other members to ask once all else has failed.

        There are none for a silent peer: asking for it would only delay the next direct dial.
        """
        if peer not in self.alive_members:
            return []
        others = self.alive_members - self.chosen_relays - self.ticket_relays
        return self._rank(others, peer)[:MAX_FALLBACK_RELAYS]

    def _rank(self, relays: frozenset[str], peer: str) -> list[Connection]:
        sessions = [self._sessions.get(relay) for relay in relays]
        direct = [
            session.connection for session in sessions if session and session.has_direct_connection
        ]

        def rank(relay: Connection) -> bytes:
            ends = "".join(sorted((self._sessions.own_id, peer)))
            return hashlib.sha256(f"{ends}{relay.peer}".encode()).digest()

        return sorted((relay for relay in direct if relay.peer != peer), key=rank)

    async def dial(self, relay: Connection, peer: str) -> Connection:
        """Return an admitted connection with `peer` through the member at the other end of `relay`.

        Raises `DialFailed`.
        """
        try:
            stream = await relay.open_stream(HOP_PROTOCOL)
        except StreamClosed as error:
            raise DialFailed("unreachable", "it does not relay traffic") from error
        outcome: Outcome = "silent"
        try:
            # The relay may itself take one `HANDSHAKE_TIMEOUT` to reach the other end.
            with trio.move_on_after(2 * HANDSHAKE_TIMEOUT):
                outcome = await _request_circuit(stream, peer)
        except StreamClosed as error:
            raise DialFailed("unreachable", f"it broke off ({error})") from error
        finally:
            if outcome != "connected":
                stream.reset()
        if outcome != "connected":
            raise DialFailed("unreachable", _REFUSAL_MESSAGES[outcome])
        return await self._host.dial_over(stream, peer, _route_through(relay))

    async def serve(self, connection: Connection, stream: YamuxStream) -> None:
        """Serve `STOP_PROTOCOL`: accept a peer through a relay. Returns when the connection has
        ended."""
        peer = await _read_circuit_request(stream)
        if connection.relay or peer in self._host.banned:
            await stream.write(pack("denied"))
        else:
            await stream.write(pack("connected"))
            await self._host.accept(stream, _route_through(connection), peer)


def _route_through(relay: Connection) -> Route:
    return Route(f"the relay {relay.peer}", relay=relay.peer)


def split_circuit(text: str) -> tuple[Address, str]:
    """Split ``RELAY/p2p-circuit/p2p/PEER`` into the relay's address and the peer behind it.

    Raises ValueError for anything else.
    """
    relay, separator, peer = text.partition(CIRCUIT_SEPARATOR)
    address = parse_address(relay)
    # The dummy address only serves to validate the peer id.
    if not separator or parse_address(f"/ip4/0.0.0.0/tcp/1/p2p/{peer}").peer == address.peer:
        raise ValueError(f"{text!r} does not lead through a relay to another machine")
    return address, peer


MAX_CIRCUITS = 128
"""The maximum number of circuits through one relay."""
MAX_CIRCUITS_PER_MEMBER = 16
"""The maximum number of circuits of which a member is either end."""

IDLE_TIMEOUT = 30.0
"""Seconds without a byte in either direction. Live nodes ping each other far more often."""

CHUNK = 64 * 1024
"""How many bytes a relay copies at a time."""


class RelayServer:
    """Serves `HOP_PROTOCOL` for members that are not banned."""

    def __init__(self, sessions: Sessions, admission: Admission) -> None:
        self._sessions = sessions
        self._admission = admission
        self._num_circuits: Counter[str] = Counter()
        """The number of circuits by member. A circuit counts once for each of its ends."""

    async def serve(self, connection: Connection, stream: YamuxStream) -> None:
        """Connect the stream with the peer that it names, until either end is done."""
        caller = connection.peer
        peer = await _read_circuit_request(stream)
        target = self._sessions.get(peer)
        outcome: Outcome
        if connection.relay or peer == caller or {peer, caller} & self._admission.banned:
            outcome = "denied"
        elif target is None or not target.has_direct_connection:
            outcome = "unknown"
        elif not self._has_capacity(caller, peer):
            outcome = "full"
        else:
            self._num_circuits += Counter((caller, peer))
            try:
                outcome = await self._run_circuit(stream, target.connection, caller)
            finally:
                self._num_circuits -= Counter((caller, peer))
        # `_run_circuit` has already reported a success, before it began to relay.
        if outcome != "connected":
            await stream.write(pack(outcome))

    def _has_capacity(self, caller: str, peer: str) -> bool:
        # Each circuit has two ends.
        if self._num_circuits.total() >= 2 * MAX_CIRCUITS:
            return False
        return all(self._num_circuits[end] < MAX_CIRCUITS_PER_MEMBER for end in (caller, peer))

    async def _run_circuit(self, stream: YamuxStream, target: Connection, caller: str) -> Outcome:
        """Relay traffic until either end is done, or return why that is not possible."""
        target_stream = None
        outcome: Outcome = "silent"
        try:
            with trio.move_on_after(HANDSHAKE_TIMEOUT), contextlib.suppress(StreamClosed):
                target_stream = await target.open_stream(STOP_PROTOCOL)
                outcome = await _request_circuit(target_stream, caller)
            if target_stream and outcome == "connected":
                await stream.write(pack(outcome))
                log.debug("passing on between %s and %s", caller, target.peer)
                await copy_bidirectional(stream, target_stream)
            return outcome
        finally:
            if target_stream:
                target_stream.reset()


async def copy_bidirectional(first: YamuxStream, second: YamuxStream) -> None:
    """Copy both ways until one end is done, or nothing has moved for `IDLE_TIMEOUT` seconds."""
    with trio.CancelScope() as idle:

        def reset_idle_timer() -> None:
            idle.deadline = trio.current_time() + IDLE_TIMEOUT

        async def copy(source: YamuxStream, sink: YamuxStream) -> None:
            with contextlib.suppress(StreamClosed):
                while data := await source.read_some(CHUNK):
                    reset_idle_timer()
                    await sink.write(data)
                    reset_idle_timer()
            idle.cancel()

        reset_idle_timer()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(copy, first, second)
            nursery.start_soon(copy, second, first)
