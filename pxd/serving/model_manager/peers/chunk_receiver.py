"""Requests bytes of model files from other nodes, and matches the frames that arrive."""

import itertools
import os

import trio

from pxd.p2p.network import CallTimeout, Network, NetworkError
from pxd.serving.model_manager.peers.protocol import READ, FileRef, ReadRequest
from pxd.wire import Buffer, Weights

READ_TIMEOUT_S = 60.0


class _Slot:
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
        # Numbers must differ from those of the previous incarnation, whose frames may still arrive.
        self._request_ids = itertools.count(int.from_bytes(os.urandom(5), "big"))
        self._slots: dict[int, _Slot] = {}

    @property
    def expecting(self) -> bool:
        return bool(self._slots)

    def expects(self, peer: str, frame: Weights) -> bool:
        slot = self._slots.get(frame.number)
        return slot is not None and (slot.peer, slot.size) == (peer, frame.size)

    def arrived(self, peer: str, frame: Weights, body: Buffer) -> None:
        if self.expects(peer, frame) and len(body) == frame.size:
            slot = self._slots[frame.number]
            slot.body = body
            slot.filled.set()

    async def read(
        self, peer: str, ref: FileRef, offset: int, size: int
    ) -> tuple[memoryview, bool]:
        """Fetch bytes [offset, offset + size) of a file. Also returns whether `peer` is busy.
        Raises `NetworkError`."""
        busy = False
        number = next(self._request_ids)
        slot = self._slots[number] = _Slot(peer, size)
        try:
            with trio.move_on_after(READ_TIMEOUT_S):
                request = ReadRequest(number, ref, offset, size)
                sent = await self._network.call(peer, READ, request, timeout=READ_TIMEOUT_S)
                busy = sent.busy
                await slot.filled.wait()
        except NetworkError:
            # The bytes may have arrived even though the call failed.
            if not slot.filled.is_set():
                raise
        finally:
            del self._slots[number]
        if not slot.filled.is_set():
            raise CallTimeout(
                f"{size} bytes did not arrive from {peer} within {READ_TIMEOUT_S:g} s"
            )
        return memoryview(slot.body), busy
