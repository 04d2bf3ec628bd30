"""Joins two tasks of one process that ask for a socket with the same key."""

import socket
from collections.abc import Hashable

import trio

from pxd.p2p.network import BareSocket, NetworkError
from pxd.wire import LinkEnd


class _First:
    def __init__(self, certificate: bytes, end: LinkEnd) -> None:
        self.certificate, self.end = certificate, end
        self.result: BareSocket | None = None
        self.joined = trio.Event()


class SocketPairs:
    def __init__(self) -> None:
        self._waiting: dict[Hashable, _First] = {}

    async def open(self, key: Hashable, certificate: bytes, end: LinkEnd) -> BareSocket:
        """Wait for the other caller. Raises `NetworkError`."""
        if first := self._waiting.pop(key, None):
            try:
                ours, theirs = socket.socketpair()
            except OSError as error:
                raise NetworkError(f"cannot open a socket: {error}") from error
            first.result = BareSocket(theirs, False, certificate, first.end, end)
            first.joined.set()
            return BareSocket(ours, True, first.certificate, end, first.end)
        self._waiting[key] = first = _First(certificate, end)
        try:
            await first.joined.wait()
        except BaseException:
            self._waiting.pop(key, None)
            if first.result:
                first.result.socket.close()
            raise
        assert first.result is not None
        return first.result
