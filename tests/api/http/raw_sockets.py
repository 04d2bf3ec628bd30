"""Talks to the HTTP server over plain sockets."""

import socket

from tests.api.fakes import DEADLINE_S, LiveServer


def connect(server: LiveServer) -> socket.socket:
    return socket.create_connection((server.host, server.port), timeout=DEADLINE_S)


def read_until(connection: socket.socket, needle: bytes) -> bytes:
    data = b""
    while needle not in data:
        piece = connection.recv(65536)
        assert piece, f"the server closed before {needle!r}; it sent {data!r}"
        data += piece
    return data
