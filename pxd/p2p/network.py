"""Defines the interface to the network: peers, typed calls and frames.

`Network` hides libp2p and TLS, so tests of serving and gossip run on an in-memory network. Every
peer id comes from the authenticated connection.

A *call* is an RPC, and a *cast* is a message that may get lost. A *frame* is a header with a large
body, such as activations; frames travel in order on a separate *data channel*. A peer is *admitted*
once it has proved that it holds the cluster key.
"""

from collections.abc import Awaitable, Callable
from typing import Protocol

import msgspec

from pxd.wire import Buffer, Frame


class NetworkError(Exception):
    """Base of all errors that a remote peer, or the path to it, can cause in a call."""


class PeerUnreachable(NetworkError):
    """There is no admitted connection to the peer, and none could be made."""


class CallTimeout(NetworkError):
    """No response came in time; the peer may or may not have acted on the call."""


class CallFailed(NetworkError):
    """The peer answered with an error; `code` is one word for programs."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message or code)
        self.code = code
        self.message = message


class Method[RequestT, ResponseT]:
    """A typed call: its name on the wire and the structs on both sides, at most 4 MiB each.

    Requests of more than `limit` bytes are refused undecoded.
    """

    def __init__(
        self,
        name: str,
        request: type[RequestT],
        response: type[ResponseT],
        *,
        limit: int | None = None,
    ) -> None:
        self.name = name
        self.limit = limit
        self.request: msgspec.msgpack.Decoder[RequestT] = msgspec.msgpack.Decoder(request)
        self.response: msgspec.msgpack.Decoder[ResponseT] = msgspec.msgpack.Decoder(response)


FrameHandler = Callable[[str, Frame, Buffer], Awaitable[None]]
FrameFilter = Callable[[str, Frame], bool]
PeerHandler = Callable[[str, bool], None]
StartSoon = Callable[..., None]
"""`start_soon(function, *arguments)` of the nursery in which the network runs."""


class Network(Protocol):
    """Calls and frames between the admitted members of a cluster."""

    peer_id: str

    def addresses(self) -> tuple[str, ...]:
        """Return this node's multiaddrs for others, including its peer id."""

    def peers(self) -> frozenset[str]:
        """Return the peers with an admitted connection (they have proved the cluster key)."""

    def disconnect(self, peer: str) -> None:
        """End all connections with a peer at once, so that it must prove the cluster key again."""

    def learn(self, peer: str, addresses: tuple[str, ...]) -> None:
        """Remember where a peer can be found, for when a call needs a connection."""

    def on_peer(self, handler: PeerHandler) -> None:
        """Call `handler(peer, up)` when a peer becomes connected (admitted) or is gone."""

    def on_vanished(self, handler: Callable[[str], None]) -> None:
        """Call `handler(peer)` when a disconnected peer's last address refuses connections."""

    async def call[RequestT, ResponseT](
        self,
        peer: str,
        method: Method[RequestT, ResponseT],
        request: RequestT,
        *,
        timeout: float,
    ) -> ResponseT:
        """Call `method` on `peer`, which may be this node, and return the response.

        `timeout` is in seconds. Raises `PeerUnreachable`, `CallTimeout` or `CallFailed`.
        """

    def cast[RequestT](self, peer: str, method: Method[RequestT, None], message: RequestT) -> None:
        """Send a message without waiting. It is dropped if it cannot be delivered soon.

        An unconnected peer is dialed in the background and gets the message if that succeeds
        quickly. Never blocks, and never raises on network trouble.
        """

    def serve[RequestT, ResponseT](
        self,
        method: Method[RequestT, ResponseT],
        handler: Callable[[str, RequestT], Awaitable[ResponseT]],
    ) -> None:
        """Handle a call. If the handler raises `CallFailed`, the caller gets it unchanged."""

    async def send(self, peer: str, frame: Frame, body: Buffer = b"") -> None:
        """Send a frame on the data channel to a peer; open the channel first if there is none.

        Frames to one peer arrive in the order of the calls. Waits while the peer is slow. Raises
        `PeerUnreachable` if the channel cannot be opened or breaks meanwhile. A frame to this node
        itself goes to the handler of `on_frame`.
        """

    def on_frames_lost(self, handler: Callable[[str], None]) -> None:
        """Call `handler(peer)` if frames sent to a peer may be lost, because the channel broke."""

    def on_frame(self, handler: FrameHandler, wants: FrameFilter = lambda *_: True) -> None:
        """Pass every frame to `handler(peer, frame, body)`, one at a time and in order per peer.

        If `wants(peer, frame)` says no, the body is skipped and the handler gets an empty one.

        While the handler waits, the peer is slowed down. An exception in it closes only that
        channel.
        """
