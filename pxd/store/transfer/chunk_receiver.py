"""Requests bytes of model files from other nodes, and matches the frames that arrive.

A read has two halves. The READ call carries an id, and its response has no data. The
bytes come separately, in a `Weights` frame with that id. Either may arrive first.
"""

import itertools
import os

import trio

from pxd.p2p.network import CallTimeout, Network, NetworkError
from pxd.store.transfer.protocol import READ, ReadRequest
from pxd.wire import Buffer, Weights

READ_TIMEOUT_S = 60.0


class _PendingRead:
    def __init__(self, peer: str, size: int) -> None:
        self.peer = peer
        self.size = size
        self.body: Buffer = b""
        self.filled = trio.Event()


class ChunkReceiver:
    """Receives the bytes that this node asked for, and no others. The owner passes on all `Weights`
    frames."""

    def __init__(self, network: Network) -> None:
        self._network = network
        # Start at random: frames that were requested before a restart may still arrive.
        self._read_ids = itertools.count(int.from_bytes(os.urandom(5), "big"))
        self._pending_reads: dict[int, _PendingRead] = {}

    @property
    def is_receiving(self) -> bool:
        return bool(self._pending_reads)

    def expects(self, peer: str, frame: Weights) -> bool:
        pending = self._pending_reads.get(frame.read_id)
        return pending is not None and (pending.peer, pending.size) == (peer, frame.size)

    def on_frame(self, peer: str, frame: Weights, body: Buffer) -> None:
        """Hand a frame's bytes to the read that waits for them. Ignore any other frame."""
        if self.expects(peer, frame) and len(body) == frame.size:
            pending = self._pending_reads[frame.read_id]
            pending.body = body
            pending.filled.set()

    async def read(
        self, peer: str, file: str, offset: int, size: int, *, of_proof: bool
    ) -> tuple[memoryview, bool]:
        """Fetch bytes [offset, offset + size) of a file. Also returns whether `peer` is busy.
        Raises `NetworkError`."""
        busy = False
        read_id = next(self._read_ids)
        pending = self._pending_reads[read_id] = _PendingRead(peer, size)
        try:
            with trio.move_on_after(READ_TIMEOUT_S):
                request = ReadRequest(read_id, file, offset, size, of_proof)
                sent = await self._network.call(peer, READ, request, timeout=READ_TIMEOUT_S)
                busy = sent.busy
                await pending.filled.wait()
        except NetworkError:
            # The bytes may have arrived even though the call failed.
            if not pending.filled.is_set():
                raise
        finally:
            del self._pending_reads[read_id]
        if not pending.filled.is_set():
            raise CallTimeout(
                f"{size} bytes did not arrive from {peer} within {READ_TIMEOUT_S:g} s"
            )
        return memoryview(pending.body), busy
