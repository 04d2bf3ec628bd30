"""Makes both ends of a new connection prove that they hold the cluster key.

The dialer opens a stream and sends a nonce. The listener answers with its own nonce, which says
nothing about the key. The dialer sends an HMAC-SHA256 over the whole exchange for each key that it
holds. Only if one of them is right does the listener send its own, made with that key. The MACs
cover both peer ids and the Noise session, so a proof works neither for a third party nor in another
connection. They also cover the role, so a proof cannot be reflected.

Compare MACs only with `hmac.compare_digest`. A dialer without a key must learn nothing beyond the
hello and a refusal, not even that it is banned. `tests/p2p/connect/test_key_proof.py` tests replays
and reflection, and `test_session_binding.py` beside it a man in the middle.
"""

import contextlib
import hmac
import secrets
import struct
import time
from collections.abc import Callable
from typing import Literal, NamedTuple, NoReturn

import trio

from pxd.identity import Keyring
from pxd.p2p.transport.yamux import StreamClosed, YamuxStream
from pxd.wire import PROTOCOL_VERSION

PROTOCOL = "/pxd/proof/1"


class Admission:
    """Holds the cluster keys and bans that this node checks for every new connection."""

    def __init__(self, ring: Keyring, clock: Callable[[], float] = time.time) -> None:
        self.ring = ring
        self.banned: frozenset[str] = frozenset()
        self._clock = clock

    def keys(self) -> tuple[bytes, ...]:
        """Return the cluster keys that are valid now, the newest first."""
        return self.ring.keys(self._clock())

    def retired_keys(self) -> tuple[bytes, ...]:
        """Return the replaced cluster keys. A node that still has one is told so."""
        return self.ring.retired_keys(self._clock())


MAC_BYTES = 32
KEYS_LIMIT = 2
"""How many keys a dialer may try. After a key rotation, more than one can be valid."""
REFUSAL_GRACE = 1.0
"""Seconds that a refused peer gets to read the reason and close the stream."""

Role = Literal["dialer", "listener"]

_DOMAIN = b"pxd cluster key proof 2"
_HELLO = struct.Struct(">32s16sH")
"""The fields of `Hello`: nonce, instance and version."""
# The listener's replies, padded with dots to the same length.
_OK = b"ok......"
_STATUS_BYTES = len(_OK)
_REFUSAL_STATUSES = {
    "wrong-key": b"wrongkey",
    "old-key": b"oldkey..",
    "banned": b"banned..",
    "version": b"version.",
}
_REFUSAL_EXPLANATIONS = {
    b"wrongkey": ("wrong-key", "it says that this machine holds another cluster's key"),
    b"oldkey..": (
        "old-key",
        "it says that the cluster's key was replaced while this machine was away",
    ),
    b"banned..": ("banned", "it says that this machine was kicked out of the cluster"),
}
"""How the dialer explains a refusal. It notices a different version by itself."""


class ProofFailed(Exception):
    """The key proof failed at either end.

    `reason` is one word: wrong-key, old-key (the cluster's key was replaced), banned, older or
    newer (the peer's version), or protocol for a peer that does not follow the protocol.
    """

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class Hello(NamedTuple):
    """The first message of each side."""

    nonce: bytes
    instance: bytes
    """Identifies the sender's process: its start time, then random bytes."""
    version: int = PROTOCOL_VERSION

    @classmethod
    def fresh(cls, instance: bytes) -> "Hello":
        return cls(secrets.token_bytes(32), instance)

    def encode(self) -> bytes:
        return _HELLO.pack(*self)

    @classmethod
    async def read(cls, stream: YamuxStream) -> "Hello":
        return cls(*_HELLO.unpack(await stream.read(_HELLO.size)))


class ProofTranscript:
    """The data that the MACs cover: the Noise handshake, both peer ids, and both hellos."""

    def __init__(
        self,
        handshake_hash: bytes,
        dialer: str,
        listener: str,
        dialer_hello: bytes,
        listener_hello: bytes,
    ) -> None:
        self._parts = (
            handshake_hash,
            dialer.encode(),
            listener.encode(),
            dialer_hello,
            listener_hello,
        )

    def mac(self, key: bytes, role: Role) -> bytes:
        """Return the proof that `role` sends."""
        # The length before each part makes different exchanges always look different.
        parts = (_DOMAIN, role.encode(), *self._parts)
        transcript = b"".join(len(part).to_bytes(4, "big") + part for part in parts)
        return hmac.digest(key, transcript, "sha256")

    def find_matching_key(
        self, macs: list[bytes], keys: tuple[bytes, ...], role: Role
    ) -> bytes | None:
        """Return the first of `keys` with which `role` made one of `macs`, or None."""
        matching_key = None
        # Reversed, so that the first matching key is the last to be assigned.
        for key in reversed(keys):
            expected = self.mac(key, role)
            if any(hmac.compare_digest(mac, expected) for mac in macs):
                matching_key = key
        return matching_key


class KeyProof:
    """Runs the exchange for one node. The caller sets the deadline.

    `handshake_hash` is `NoiseConnection.binding` of the connection that carries the stream.
    """

    def __init__(self, admission: Admission, peer_id: str) -> None:
        # The id of this process. The start time comes first, so that ids sort by it.
        self.instance = time.time_ns().to_bytes(8, "big") + secrets.token_bytes(8)
        self._admission = admission
        self._peer_id = peer_id

    @property
    def banned(self) -> frozenset[str]:
        return self._admission.banned

    async def dial(self, stream: YamuxStream, peer: str, handshake_hash: bytes) -> bytes:
        """Exchange proofs with `peer`; returns its instance. Raises `ProofFailed`."""
        if peer in self._admission.banned:
            raise ProofFailed("banned", "it was kicked out of the cluster")
        own_hello = Hello.fresh(self.instance)
        keys = self._admission.keys()[:KEYS_LIMIT]
        try:
            await stream.write(own_hello.encode())
            peer_hello = await Hello.read(stream)
            if peer_hello.version != PROTOCOL_VERSION:
                _raise_version_mismatch(peer_hello.version)
            transcript = ProofTranscript(
                handshake_hash, self._peer_id, peer, own_hello.encode(), peer_hello.encode()
            )
            macs = b"".join(transcript.mac(key, "dialer") for key in keys)
            await stream.write(bytes([len(keys)]) + macs)
            status = bytes(await stream.read(_STATUS_BYTES))
            if status != _OK:
                invalid = ("protocol", "its reply to the key proof is invalid")
                reason, message = _REFUSAL_EXPLANATIONS.get(status, invalid)
                raise ProofFailed(reason, message)
            mac = bytes(await stream.read(MAC_BYTES))
        except StreamClosed as error:
            raise ProofFailed("protocol", f"it aborted the key proof ({error})") from error
        # Not `keys`: the listener may have delayed its proof until after a rotation.
        if transcript.find_matching_key([mac], self._admission.keys(), "listener") is None:
            raise ProofFailed("wrong-key", "it does not hold this cluster's key")
        return peer_hello.instance

    async def listen(
        self,
        stream: YamuxStream,
        peer: str,
        handshake_hash: bytes,
        on_proved: Callable[[], None] = lambda: None,
    ) -> bytes:
        """Do the other side of `dial`. Calls `on_proved` before the peer learns the outcome."""
        own_hello = Hello.fresh(self.instance)
        try:
            peer_hello = await Hello.read(stream)
            await stream.write(own_hello.encode())
            if peer_hello.version != PROTOCOL_VERSION:
                await _refuse(stream, "version")
                _raise_version_mismatch(peer_hello.version)
            macs = await _read_macs(stream)
            transcript = ProofTranscript(
                handshake_hash, peer, self._peer_id, peer_hello.encode(), own_hello.encode()
            )
            key = transcript.find_matching_key(macs, self._admission.keys(), "dialer")
            if key is None or peer in self._admission.banned:
                failure = self._explain_refusal(transcript, macs, peer, has_key=key is not None)
                await _refuse(stream, failure.reason)
                raise failure
            on_proved()
            await stream.write(_OK + transcript.mac(key, "listener"))
        except StreamClosed as error:
            raise ProofFailed("protocol", f"it aborted the key proof ({error})") from error
        return peer_hello.instance

    def _explain_refusal(
        self, transcript: ProofTranscript, macs: list[bytes], peer: str, *, has_key: bool
    ) -> ProofFailed:
        """Explain a refusal. Only peers with a present or old cluster key get details."""
        had_key = (
            transcript.find_matching_key(macs, self._admission.retired_keys(), "dialer") is not None
        )
        if peer in self._admission.banned and (has_key or had_key):
            return ProofFailed("banned", "it was kicked out of the cluster")
        if had_key:
            return ProofFailed("old-key", "it holds a key that was replaced")
        return ProofFailed("wrong-key", "it does not hold this cluster's key")


async def _read_macs(stream: YamuxStream) -> list[bytes]:
    [count] = await stream.read(1)
    if not 0 < count <= KEYS_LIMIT:
        raise StreamClosed(f"{count} proofs where 1 to {KEYS_LIMIT} are allowed")
    data = bytes(await stream.read(count * MAC_BYTES))
    return [data[i : i + MAC_BYTES] for i in range(0, len(data), MAC_BYTES)]


async def _refuse(stream: YamuxStream, reason: str) -> None:
    """Send the reason, and let the peer close first: closing with unread data would destroy it."""
    with trio.move_on_after(REFUSAL_GRACE), contextlib.suppress(StreamClosed):
        await stream.write(_REFUSAL_STATUSES[reason])
        while await stream.read_some(MAC_BYTES):
            pass


def _raise_version_mismatch(version: int) -> NoReturn:
    raise ProofFailed(
        "older" if version < PROTOCOL_VERSION else "newer",
        f"it speaks version {version} of pxd's protocol, this machine {PROTOCOL_VERSION}",
    )
