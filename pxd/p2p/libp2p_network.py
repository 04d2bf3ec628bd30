"""Implements `Network` over libp2p connections and TLS data channels.

This module only wires the parts together. `Host` makes connections and checks the cluster key,
`Sessions` groups them by peer, and `Dialer` connects on demand. Methods without a docstring are
documented in `pxd.p2p.network.Network`.
"""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import trio

from pxd import framing, wire
from pxd.identity import InvitationStatus, Keyring
from pxd.p2p import rpc_calls
from pxd.p2p.address.address_book import AddressBook
from pxd.p2p.address.announced import MAX_ANNOUNCED, AnnouncedAddress
from pxd.p2p.address.multiaddrs import Address, parse_address, parse_peer_addresses
from pxd.p2p.address.network_monitor import NetworkChange
from pxd.p2p.address.own_addresses import OwnAddresses
from pxd.p2p.connect import cloned_identity
from pxd.p2p.connect.cloned_identity import CloneDetector
from pxd.p2p.connect.dialer import Dialer
from pxd.p2p.connect.host import MAX_CALLS_IN_FLIGHT, Connection, Host, Route
from pxd.p2p.connect.invitation import Invitation
from pxd.p2p.connect.key_proof import Admission, KeyProof
from pxd.p2p.connect.refusals import Refusals
from pxd.p2p.connect.sessions import Sessions
from pxd.p2p.data_channel import channels
from pxd.p2p.data_channel.channels import DataChannels
from pxd.p2p.data_channel.incoming_frames import FrameInbox
from pxd.p2p.discovery.keep_connected import Reconnector
from pxd.p2p.discovery.mdns import Announcement, LanDiscovery
from pxd.p2p.discovery.rerouting import Rerouting
from pxd.p2p.nat import hole_punching
from pxd.p2p.nat.hole_punching import HolePuncher
from pxd.p2p.nat.relay import (
    CIRCUIT_SEPARATOR,
    HOP_PROTOCOL,
    STOP_PROTOCOL,
    RelayClient,
    RelayServer,
    split_circuit,
)
from pxd.p2p.network import (
    CallTimeout,
    Method,
    NetworkError,
    PeerUnreachable,
)
from pxd.p2p.rpc_calls import RpcServer, decode_response, encode_message
from pxd.p2p.transport.listeners import listen, listen_on_next_port
from pxd.p2p.transport.noise import Libp2pIdentity
from pxd.p2p.transport.tcp import CONTROL_MSS, DATA_MSS, clamp_mss

log = logging.getLogger(__name__)

CAST_TIMEOUT_S = 3.0
DISCONNECT_TIMEOUT_S = 3.0
SAVE_INTERVAL_S = 1.0
MAX_CIRCUIT_ADDRESSES = 4
"""The maximum number of addresses through relays that this node gives out."""


class Libp2pNetwork:
    """The `Network` of a real node, which wires up the parts of `pxd.p2p`.

    It works only while `run` is running. A `body` given to `send` must not be changed afterwards.
    """

    def __init__(
        self,
        *,
        node_seed: bytes,
        cluster_key: bytes,
        listen: tuple[str, int],
        mdns: bool,
        peers_file: Path,
        join: tuple[str, ...] = (),
        direct_channels: bool = True,
        new_seed: bool = False,
        announced: tuple[AnnouncedAddress, ...] = (),
    ) -> None:
        """Create the network without opening any socket.

        Args:
            listen: The host and port. Port 0 takes a free one.
            join: Multiaddrs of members to connect with.
            direct_channels: If false, frames travel over libp2p only.
            new_seed: Whether `node_seed` was just generated. It cannot have been copied then, so
                peers that report a copy are ignored.
        """
        self.identity = Libp2pIdentity(node_seed)
        self.peer_id = self.identity.peer_id
        self._listen = listen
        self._mdns = mdns
        self._bootstrap_peers, relays = _parse_join_addresses(join)
        self._nursery: trio.Nursery | None = None
        own_addresses = OwnAddresses(announced)
        self._own_addresses = own_addresses
        book = AddressBook(peers_file, pinned=self._bootstrap_peers)
        self._book = book
        self._admission = Admission(Keyring.first(cluster_key))
        proof = KeyProof(self._admission, self.peer_id)
        self._refusals = Refusals()
        sessions = Sessions(self.peer_id)
        self._sessions = sessions
        self._clone_detector = CloneDetector(sessions)
        self._lan = LanDiscovery(self.peer_id, proof.instance, self._admission, own_addresses)
        self._rpc_server = RpcServer()
        self._inbox = FrameInbox(self.peer_id)
        self._casts_in_flight: Counter[str] = Counter()
        self.sent_bytes: Counter[str] = Counter()
        """The size of all frames that were sent to each peer, without encryption's overhead."""

        # Public methods that one of the parts implements.
        self.peers = sessions.peers
        self.on_peer = sessions.on_peer
        self.on_vanished = sessions.on_vanished
        self.on_frames_lost = sessions.on_frames_lost
        self.on_frame = self._inbox.on_frame
        self.serve = self._rpc_server.add
        self.refusals = self._refusals.latest
        self.discovery = self._lan.status
        self.copied = self._clone_detector.clone_detected
        """Set when an earlier node has the same identity."""

        start_soon = self._start_soon
        self._host = Host(
            start_soon,
            self.identity,
            proof,
            self._refusals,
            self._serve_peer,
            self._clone_detector.clone_detected,
        )
        self._channels = DataChannels(
            start_soon, sessions, self._inbox, book, own_addresses, direct=direct_channels
        )
        self._relay_client = RelayClient(self._host, sessions, relays)
        self._dialer = Dialer(
            start_soon, self._host, sessions, book, own_addresses, self._relay_client
        )
        self._hole_puncher = HolePuncher(start_soon, self._host, sessions, self._dialer)
        self._rerouting = Rerouting(self._host, sessions, book, own_addresses)
        self._reconnector = Reconnector(start_soon, self._dialer, sessions)
        self._register_handlers(new_seed=new_seed)

    def _register_handlers(self, *, new_seed: bool) -> None:
        self.serve(channels.OPEN, self._channels.on_open)
        self.serve(hole_punching.PUNCH, self._hole_puncher.serve)
        self.serve(hole_punching.OBSERVED, self._hole_puncher.serve_observed_address)
        self._host.handlers = {
            rpc_calls.PROTOCOL: self._rpc_server.serve,
            channels.PROTOCOL: self._channels.on_stream,
            STOP_PROTOCOL: self._relay_client.serve,
            HOP_PROTOCOL: RelayServer(self._sessions, self._admission).serve,
        }
        if not new_seed:
            self._host.handlers[cloned_identity.PROTOCOL] = self._clone_detector.serve

    async def run(self, *, task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED) -> None:
        """Listen, then find and serve peers until cancelled. Raises OSError if a port is taken."""
        self._book.load()
        listeners = await listen(*self._listen)
        try:
            self._own_addresses.bound_hosts = [
                listener.socket.getsockname()[0] for listener in listeners
            ]
            self._own_addresses.port = listeners[0].socket.getsockname()[1]
            data_listeners = await listen_on_next_port(self._listen[0], self._own_addresses.port)
            self._own_addresses.data_port = data_listeners[0].socket.getsockname()[1]
            # Keep TCP segments small, since some paths silently drop large packets.
            clamp_mss((listener.socket for listener in listeners), CONTROL_MSS)
            clamp_mss((listener.socket for listener in data_listeners), DATA_MSS)
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._host.listen, listeners, nursery)
                nursery.start_soon(self._channels.listen, data_listeners)
                nursery.start_soon(self._inbox.run)
                nursery.start_soon(self._save_regularly)
                nursery.start_soon(self._own_addresses.run, self._on_network_change)
                self._find_peers()
                task_status.started()
        finally:
            self._nursery = None
            for listener in listeners:
                listener.socket.close()
            with trio.CancelScope(shield=True):
                await self._save_address_book()

    def _start_soon(self, function: Callable[..., Awaitable[None]], *arguments: Any) -> None:
        """Start a background task. Raises `PeerUnreachable` unless `run` is running."""
        if self._nursery is None:
            raise PeerUnreachable("this machine's network is not running")
        self._nursery.start_soon(function, *arguments)

    def addresses(self) -> tuple[str, ...]:
        """Return this node's multiaddrs: those of `--announce`, then those of its interfaces.

        There are none until `run` listens.
        """
        endpoints: list[tuple[str, int]] = [*self._own_addresses.announced()]
        endpoints += [
            (host, self._own_addresses.port) for host in self._own_addresses.advertised_hosts()
        ]
        return tuple(
            str(Address(host, port, self.peer_id)) for host, port in dict.fromkeys(endpoints)
        )

    async def wait_for_network_change(self) -> None:
        """Return when the network has changed, so that `addresses` may have changed."""
        await self._own_addresses.network_changed.wait()

    def ports(self) -> tuple[int, int]:
        """Return the listen port and the data port; 0 before `run` listens."""
        return self._own_addresses.port, self._own_addresses.data_port

    def host_of(self, peer: str) -> str | None:
        """Return the IP address at the other end of the connection with `peer`.

        The result is empty if a relay is in between, None without a connection.
        """
        route = self.route_of(peer)
        return None if route is None else route.host

    def route_of(self, peer: str) -> Route | None:
        """Return how this node is connected with `peer` now; None if it is not."""
        session = self._sessions.get(peer)
        return session.connection.route if session and session.is_alive else None

    def relayed(self) -> frozenset[str]:
        """Return the peers that are connected only through a relay."""
        routes = {peer: self.route_of(peer) for peer in self._sessions.peers()}
        return frozenset(peer for peer, route in routes.items() if route and route.relay)

    def use_relays(self, peers: frozenset[str], alive: frozenset[str] = frozenset()) -> None:
        """From now on ask these members, and those named in a ticket, to relay traffic.

        If nothing else leads to a member that is `alive`, ask the others of that set too.
        """
        self._relay_client.chosen_relays = peers
        self._relay_client.alive_members = alive

    def circuit_addresses(self) -> tuple[str, ...]:
        """Return the multiaddrs through this node's relays, with which others can join."""
        circuits = []
        for relay in self._relay_client.rank_relays(self.peer_id):
            relay_addresses = self._book.addresses(relay.peer)
            if relay_addresses:
                # The first address is the one that worked most recently.
                circuits.append(f"{relay_addresses[0]}{CIRCUIT_SEPARATOR}{self.peer_id}")
        return tuple(circuits[:MAX_CIRCUIT_ADDRESSES])

    def invite(self, ticket: Callable[[], str]) -> InvitationStatus:
        """Create an invitation code that lets one machine join. It replaces any earlier code."""
        self._host.invitation = Invitation(ticket)
        at = tuple(map(str, self._own_addresses.announced()))
        return msgspec.structs.replace(self._host.invitation.status(), at=at)

    def invited(self) -> InvitationStatus | None:
        """Return the status of the latest invitation."""
        return self._host.invitation.status() if self._host.invitation else None

    def join(self, addresses: tuple[str, ...]) -> None:
        """Connect with the members at these multiaddrs, as if they had been given at the start."""
        members, relays = _parse_join_addresses(addresses)
        self._relay_client.ticket_relays |= relays
        # Somebody may type the code on the machine that made it.
        members.pop(self.peer_id, None)
        for peer, peer_addresses in members.items():
            self._learn(peer, peer_addresses)
            self._reconnector.add_peer(peer, is_user_requested=True)
        # They may have refused this node before it had their key.
        self._reconnector.retry_all()

    def set_keys(self, ring: Keyring) -> None:
        """Accept exactly these keys from now on. Existing connections stay as they are."""
        if self._host.invitation and ring.key != self._admission.ring.key:
            self._host.invitation.expire()  # It would hand out the new key.
        self._admission.ring = ring

    def disconnect(self, peer: str) -> None:
        if session := self._sessions.get(peer):
            for connection in tuple(session.connections):
                connection.muxer.abort("the cluster key was replaced")

    async def set_banned(self, banned: frozenset[str]) -> None:
        """Keep exactly these peers out from now on; return when none is connected any more."""
        self._admission.banned = banned
        async with trio.open_nursery() as nursery:
            for peer in banned & self._sessions.peers():
                nursery.start_soon(self._disconnect_banned, peer)

    async def _disconnect_banned(self, peer: str) -> None:
        session = self._sessions.get(peer)
        if session is None:
            return
        with trio.move_on_after(DISCONNECT_TIMEOUT_S):
            for connection in tuple(session.connections):
                await connection.muxer.close("it was kicked out of the cluster")
            await session.ended.wait()

    def learn(self, peer: str, addresses: tuple[str, ...]) -> None:
        if peer != self.peer_id:
            parsed = tuple(parse_peer_addresses(peer, addresses, max_dns_names=MAX_ANNOUNCED))
            reordered = self._rerouting.update_preferred_hosts(
                peer, tuple(address.host for address in parsed)
            )
            self._learn(peer, parsed, reordered=reordered)

    def _learn(self, peer: str, addresses: tuple[Address, ...], *, reordered: bool = False) -> None:
        changed = self._book.learn(peer, addresses)
        if (changed or reordered) and self._nursery:
            self._nursery.start_soon(self._rerouting.reroute, peer)

    async def call[RequestT, ResponseT](
        self,
        peer: str,
        method: Method[RequestT, ResponseT],
        request: RequestT,
        *,
        timeout: float,
    ) -> ResponseT:
        deadline = trio.current_time() + timeout
        with trio.move_on_at(deadline):
            if peer == self.peer_id:
                response = await self._rpc_server.dispatch(
                    peer, method.name, encode_message(request)
                )
                return decode_response(method, response)
            connection = (await self._dialer.ensure_session(peer)).connection
            async with connection.call_slots:
                remaining_s = deadline - trio.current_time()
                return await rpc_calls.call(connection, method, request, remaining_s)
        raise CallTimeout(f"{method.name}: no answer from {peer} within {timeout:g} s")

    def cast[RequestT](self, peer: str, method: Method[RequestT, None], message: RequestT) -> None:
        if self._nursery and self._casts_in_flight[peer] < MAX_CALLS_IN_FLIGHT:
            self._casts_in_flight[peer] += 1
            self._nursery.start_soon(self._cast, peer, method, message)

    async def _cast[RequestT](
        self, peer: str, method: Method[RequestT, None], message: RequestT
    ) -> None:
        try:
            if peer == self.peer_id:
                await self.call(peer, method, message, timeout=CAST_TIMEOUT_S)
            else:
                with trio.move_on_after(CAST_TIMEOUT_S):
                    connection = (await self._dialer.ensure_session(peer)).connection
                    await rpc_calls.call(connection, method, message, CAST_TIMEOUT_S)
        except NetworkError as error:
            log.debug("a %s to %s failed: %s", method.name, peer, error)
        finally:
            self._casts_in_flight[peer] -= 1
            if self._casts_in_flight[peer] == 0:
                del self._casts_in_flight[peer]

    async def send(self, peer: str, frame: wire.Frame, body: wire.Buffer = b"") -> None:
        if isinstance(body, memoryview):
            body = body.cast("B")
        if peer == self.peer_id:
            await self._inbox.send_to_self(frame, body)
            return
        header = framing.encode(frame, len(body))
        await self._channels.send(await self._dialer.ensure_session(peer), header, body)
        self.sent_bytes[peer] += len(header) + len(body)

    async def _serve_peer(self, connection: Connection) -> None:
        """Serve a peer that has proved the key, until the connection ends."""
        # A rejected connection is closed first and then admitted, which releases those who wait for
        # it. They find no session for it.
        if connection.peer in self._admission.banned:
            # It was banned after it proved the key, a moment ago.
            connection.muxer.abort("it was kicked out of the cluster")
            connection.admit()
            return
        if await self._clone_detector.detect_clone(connection):
            await connection.muxer.close("an earlier machine has the same identity")
            connection.admit()
            return
        session = self._sessions.add(connection)
        self._refusals.forget(connection.peer)
        self._book.mark_seen(connection.peer)
        connection.admit()
        try:
            async with trio.open_nursery() as nursery:
                if len(session.connections) > 1:
                    nursery.start_soon(self._sessions.ping_other_connections, session, connection)
                    nursery.start_soon(self._sessions.close_redundant_connections, session)
                if connection.relay:
                    nursery.start_soon(self._hole_puncher.run, session, connection)
                await connection.muxer.closed.wait()
                nursery.cancel_scope.cancel()
        finally:
            self._sessions.remove(session, connection)

    def _find_peers(self) -> None:
        for peer, addresses in self._bootstrap_peers.items():
            if peer == self.peer_id:
                # The address has this node's own id, so a copy of this node may run there.
                self._start_soon(self._clone_detector.probe_addresses, self._host, addresses)
            else:
                self._reconnector.add_peer(peer, is_user_requested=True)
        for peer in self._book.known_peers():
            self._reconnector.add_peer(peer)
        if self._mdns:
            self._start_soon(self._lan.run, self._on_announcement)

    def _on_announcement(self, announcement: Announcement) -> None:
        if announcement.peer == self.peer_id:
            self._start_soon(
                self._clone_detector.probe_addresses, self._host, announcement.addresses
            )
        else:
            self._learn(announcement.peer, announcement.addresses)
            self._reconnector.add_peer(announcement.peer)

    def _on_network_change(self, change: NetworkChange) -> None:
        log.info("this machine %s; connecting with all members again", change)
        if change.slept or change.lost:
            self._start_soon(self._sessions.drop_dead_connections, change.lost)
        self._reconnector.retry_all()
        if change.gained:
            for peer in self._sessions.peers():
                self._start_soon(self._rerouting.reroute, peer)

    async def _save_regularly(self) -> None:
        while True:
            await trio.sleep(SAVE_INTERVAL_S)
            await self._save_address_book()

    async def _save_address_book(self) -> None:
        if not self._book.has_unsaved_changes:
            return
        try:
            await trio.to_thread.run_sync(self._book.save, self._book.snapshot())
        except OSError as error:
            log.warning("cannot remember the peers for the next start: %s", error)


def _parse_join_addresses(
    join: tuple[str, ...],
) -> tuple[dict[str, tuple[Address, ...]], frozenset[str]]:
    """Return the addresses in a ticket by peer, and the peers named as relays.

    An address through a relay counts as the relay's own. The peer behind it has no known address.
    """
    by_peer: dict[str, tuple[Address, ...]] = {}
    relays = set()
    for text in join:
        try:
            if CIRCUIT_SEPARATOR in text:
                address, relayed_peer = split_circuit(text)
                relays.add(address.peer)
                by_peer.setdefault(relayed_peer, ())
            else:
                address = parse_address(text)
        except ValueError as error:
            log.warning("ignoring an address to join: %s", error)
            continue
        if address not in by_peer.get(address.peer, ()):
            by_peer[address.peer] = (*by_peer.get(address.peer, ()), address)
    return by_peer, frozenset(relays)
