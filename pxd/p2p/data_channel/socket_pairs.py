"""Connects two tasks of one process with a socket pair.

Two ranks of a tensor-parallel group may be on the same node. Both ask for a socket with the same
key. The first waits, and the second creates the pair. Each gets the other's certificate and
`LinkEnd`, as if they had met over the network.
"""

import socket
from collections.abc import Hashable

import trio

from pxd.p2p.network import BareSocket, NetworkError
from pxd.wire import LinkEnd


class _FirstCaller:
    def __init__(self, certificate: bytes, end: LinkEnd) -> None:
        self.certificate = certificate
        self.end = end
        self.result: BareSocket | None = None
        self.joined = trio.Event()


class SocketPairs:
    """Implements `Network.open_socket` for two ranks on the same node."""

    def __init__(self) -> None:
        self._waiting: dict[Hashable, _FirstCaller] = {}

    async def open(self, key: Hashable, certificate: bytes, end: LinkEnd) -> BareSocket:
        """Return one end of a socket pair, once another task has called this with the same `key`.

        Raises `NetworkError`.
        """
        first = self._waiting.pop(key, None)
        if first is None:
            return await self._wait_for_second_caller(key, certificate, end)
        try:
            ours, theirs = socket.socketpair()
        except OSError as error:
            raise NetworkError(f"cannot open a socket: {error}") from error
        first.result = BareSocket(
            theirs, dialled=False, certificate=certificate, here=first.end, there=end
        )
        first.joined.set()
        return BareSocket(
            ours, dialled=True, certificate=first.certificate, here=end, there=first.end
        )

    async def _wait_for_second_caller(
        self, key: Hashable, certificate: bytes, end: LinkEnd
    ) -> BareSocket:
        first = _FirstCaller(certificate, end)
        self._waiting[key] = first
        try:
            await first.joined.wait()
        except BaseException:
            self._waiting.pop(key, None)
            # The second caller may have come just as this one was cancelled.
            if first.result:
                first.result.socket.close()
            raise
        assert first.result is not None
        return first.result
