"""Badly behaved clients: they disconnect at any moment, or read very slowly."""

import random
import socket
import struct
from collections import Counter
from collections.abc import Sequence
from typing import Any, Literal

import msgspec
import trio

Moment = Literal["during the request", "before the response", "during the response"]
MOMENTS: tuple[Moment, ...] = ("during the request", "before the response", "during the response")

TIMEOUT_S = 60.0
BEFORE_S = (0.0, 0.3)
AMID_BYTES = (1, 20_000)
RECEIVE_BYTES = 4096
READ_INTERVAL_S = 1.0
SMALL_BUFFER = 4096
DONE = b"data: [DONE]"
_RESET = struct.pack("ii", 1, 0)


def request_bytes(host: str, body: dict[str, Any]) -> bytes:
    content = msgspec.json.encode(body)
    head = f"POST /v1/chat/completions HTTP/1.1\r\nHost: {host}\r\n"
    head += f"Content-Type: application/json\r\nContent-Length: {len(content)}\r\n\r\n"
    return head.encode() + content


def long_request(tokens: int, seed: int, user: str) -> dict[str, Any]:
    """A request for exactly `tokens` tokens, with logprobs to make each chunk large."""
    return {
        "messages": [{"role": "user", "content": "Tell me a story."}],
        "max_tokens": tokens,
        "min_tokens": tokens,
        "temperature": 1,
        "seed": seed,
        "stream": True,
        "logprobs": True,
        "top_logprobs": 20,
        "user": user,
    }


async def connect(address: str, buffer: int = 0) -> trio.SocketStream:
    """To HOST:PORT. `buffer` is the size of the receive buffer; 0 leaves the default."""
    host, _, port = address.rpartition(":")
    if not buffer:
        return await trio.open_tcp_stream(host, int(port))
    connection = trio.socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    # Only before the connection is made does it bound the window that is offered.
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer)
    await connection.connect((host, int(port)))
    return trio.SocketStream(connection)


class DisconnectingClients:
    """Each requests a long completion from one of `addresses` (HOST:PORT) and disconnects before
    its end, repeatedly until `over`."""

    def __init__(self, addresses: Sequence[str], tokens: int, seed: int) -> None:
        self.left: Counter[Moment] = Counter()
        self.over = trio.Event()
        self._addresses = addresses
        self._tokens = tokens
        self._seed = seed

    async def run(self, number: int) -> None:
        rng = random.Random(f"pxd leaver {self._seed} {number}")
        while not self.over.is_set():
            moment = rng.choice(MOMENTS)
            with trio.fail_after(TIMEOUT_S):
                await self._leave(rng.choice(self._addresses), moment, rng)
            self.left[moment] += 1

    async def _leave(self, address: str, moment: Moment, rng: random.Random) -> None:
        body = long_request(self._tokens, rng.getrandbits(31), "leaver")
        body["stream"] = moment == "during the response" or rng.random() < 0.5
        request = request_bytes(address, body)
        async with await connect(address) as connection:
            if moment == "during the request":
                await connection.send_all(request[: rng.randrange(len(request))])
            else:
                await connection.send_all(request)
            if moment == "before the response":
                await trio.sleep(rng.uniform(*BEFORE_S))
            elif moment == "during the response":
                await _read(connection, rng.randint(*AMID_BYTES))
            if rng.random() < 0.5:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)


async def _read(connection: trio.SocketStream, min_bytes: int) -> None:
    got = 0
    while got < min_bytes:
        data = await connection.receive_some(RECEIVE_BYTES)
        if not data:
            return
        got += len(data)


class SlowReaders:
    """Each requests a long completion and reads a byte a second of it, until `over`.

    Then it reads the rest; `dropped` counts those that the server has disconnected.
    """

    def __init__(self, addresses: Sequence[str], tokens: int, buffer: int = SMALL_BUFFER) -> None:
        self.dropped = 0
        self.over = trio.Event()
        self._addresses = addresses
        self._tokens = tokens
        self._buffer = buffer

    async def run(self, number: int) -> None:
        address = self._addresses[number % len(self._addresses)]
        async with await connect(address, self._buffer) as connection:
            body = long_request(self._tokens, number, "sipper")
            await connection.send_all(request_bytes(address, body))
            while not self.over.is_set():
                with trio.move_on_after(READ_INTERVAL_S):
                    await connection.receive_some(1)
                with trio.move_on_after(READ_INTERVAL_S):
                    await self.over.wait()
            self.dropped += not await _ends(connection)


async def _ends(connection: trio.SocketStream) -> bool:
    """Read the rest, and return whether the stream was complete."""
    end = b""
    with trio.move_on_after(TIMEOUT_S):
        while DONE not in end:
            try:
                data = await connection.receive_some(RECEIVE_BYTES)
            except trio.BrokenResourceError:
                return False
            if not data:
                return False
            end = end[-len(DONE) :] + data
        return True
    return False
