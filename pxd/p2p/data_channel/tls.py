"""Provides the byte streams under a data channel: TLS 1.3, or else a libp2p stream.

Certificates are self-signed. A client learns the server's certificate beforehand, over the
authenticated libp2p connection, and compares it after the handshake.
"""

import functools
import os
import socket
import ssl
import tempfile
from collections.abc import Iterator
from typing import Protocol, cast

import trio
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.security.tls.certificate import create_cert_template, generate_certificate

from pxd.p2p.connect.host import Connection
from pxd.p2p.transport import tcp
from pxd.p2p.transport.yamux import StreamClosed, YamuxStream
from pxd.wire import Buffer

CHUNK_BYTES = 256 * 1024
"""How many bytes are encrypted, or read from the socket, at a time."""
MAX_RECORD_BYTES = 16 * 1024
"""The maximum bytes in a TLS record. Parts that fit into one are encrypted together."""


@functools.cache
def server_context() -> tuple[ssl.SSLContext, bytes]:
    """Make a context with a new key for this process, and the certificate (DER) for it."""
    certificate, key = generate_certificate(
        create_new_key_pair().private_key, create_cert_template()
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    # The ssl module reads keys only from files. This one exists for a moment, with mode 0600.
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(key + certificate)
        file.flush()
        context.load_cert_chain(file.name)
    return context, ssl.PEM_cert_to_DER_cert(certificate)


def client_context() -> ssl.SSLContext:
    """Make a context that accepts any certificate. The caller must check the certificate itself."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


class FrameStream(Protocol):
    """The byte stream under a data channel.

    Raises `StreamClosed` once the stream has ended. One task reads and one writes.

    A cancelled read leaves the stream at an unknown position, so it must be closed then.
    """

    async def write(self, *parts: Buffer) -> None:
        """Write all parts in order. A cancelled write sends all of them, later, or none."""

    async def read(self, count: int) -> Buffer:
        """Return exactly `count` bytes."""

    def close(self) -> None:
        """Close at once, even if a task is blocked on it."""


class TlsStream:
    """TLS over a TCP stream, reading directly into the buffer that is returned.

    It resembles `trio.SSLStream` without its trip through the scheduler for every 16 KiB record,
    which costs more than the encryption.
    """

    def __init__(
        self, transport: trio.SocketStream, context: ssl.SSLContext, *, server: bool
    ) -> None:
        self._transport = transport
        # All three hold encrypted bytes. `_unsent` has left `_outgoing`, but is not sent yet.
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._unsent = memoryview(b"")
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server)
        transport.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        tcp.enable_keepalive(transport, idle_s=10, interval_s=3, probes=3)

    async def handshake(self) -> bytes:
        """Run the TLS handshake, and return the peer's certificate (DER).

        Raises `ssl.SSLError` or `StreamClosed`.
        """
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
                await self._receive_encrypted()
            except ssl.SSLError:
                await self._flush()
                raise
            else:
                await self._flush()
                return self._tls.getpeercert(binary_form=True) or b""

    async def write(self, *parts: Buffer) -> None:
        await self._flush()  # What a cancelled write has left.
        # A generator: each step encrypts one more chunk into `_outgoing`.
        encryption_steps = self._encrypt_in_chunks(parts)
        try:
            for _ in encryption_steps:
                if self._outgoing.pending >= CHUNK_BYTES:
                    await self._flush()
                    await trio.lowlevel.checkpoint()
            await self._flush()
        except trio.Cancelled:
            # The peer cannot use half a frame. Encrypt the rest, which the next write sends first.
            for _ in encryption_steps:
                pass
            raise

    def _encrypt_in_chunks(self, parts: tuple[Buffer, ...]) -> Iterator[None]:
        """Encrypt `parts` into the outgoing buffer, yielding after each chunk."""
        if sum(map(len, parts)) <= MAX_RECORD_BYTES:
            parts = (b"".join(parts),)
        for part in parts:
            view = memoryview(part)
            while len(view):
                try:
                    num_written = self._tls.write(view[:CHUNK_BYTES])
                    view = view[num_written:]
                except ssl.SSLError as error:
                    raise StreamClosed(str(error)) from error
                yield

    async def read(self, count: int) -> bytearray:
        data = bytearray(count)
        view = memoryview(data)
        while len(view):
            try:
                num_read = cast(int, self._tls.read(len(view), view))
            except ssl.SSLWantReadError:
                await self._receive_encrypted()
            except ssl.SSLError as error:
                raise StreamClosed(str(error)) from error
            else:
                if not num_read:
                    raise StreamClosed("the peer closed the connection")
                view = view[num_read:]
        return data

    def close(self) -> None:
        self._transport.socket.close()

    async def _receive_encrypted(self) -> None:
        """Wait for encrypted bytes on the socket, and add them to the incoming buffer."""
        descriptor = self._transport.socket.fileno()
        if descriptor < 0:
            raise StreamClosed("this machine closed the connection")
        try:
            # trio would first try to read, which between two frames is nearly always in vain.
            await trio.lowlevel.wait_readable(descriptor)
            data = os.read(self._transport.socket.fileno(), CHUNK_BYTES)
        except BlockingIOError:
            return
        except (OSError, trio.ClosedResourceError) as error:
            raise StreamClosed(str(error)) from error
        if not data:
            raise StreamClosed("the peer closed the connection")
        self._incoming.write(data)

    async def _flush(self) -> None:
        """Send all encrypted bytes. If this is cancelled, the next call continues where it
        stopped."""
        while self._unsent or self._outgoing.pending:
            if not self._unsent:
                self._unsent = memoryview(self._outgoing.read())
            try:
                num_sent = await tcp.send_some(self._transport.socket, self._unsent, tcp.DATA_MSS)
            except (OSError, trio.ClosedResourceError) as error:
                raise StreamClosed(str(error)) from error
            self._unsent = self._unsent[num_sent:]


class Libp2pFrames:
    """Carries frames over a stream of a libp2p connection."""

    def __init__(self, connection: Connection, stream: YamuxStream) -> None:
        self.connection = connection
        self._stream = stream

    async def write(self, *parts: Buffer) -> None:
        await self._stream.write(*parts)

    async def finish(self) -> None:
        """Note that no more frames will come. Waits for data left by a cancelled write."""
        await self._stream.flush()
        self._stream.finish()

    async def read(self, count: int) -> Buffer:
        return await self._stream.read(count)

    def close(self) -> None:
        self._stream.reset()
