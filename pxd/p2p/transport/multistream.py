"""Negotiates the protocol of a stream with multistream-select.

Each side first sends the line `/multistream/1.0.0`. The opener then names a protocol, and the other
side echoes it to agree, or replies "na". A line is a length byte, the text and a newline. A
`stream` is anything with async `read(count)` and `write(data)`.
"""

from collections.abc import Collection
from typing import Any

from pxd.p2p.transport.yamux import StreamClosed

_MULTISTREAM = "/multistream/1.0.0"
"""https://github.com/multiformats/multistream-select. libp2p's own implementation reads messages of
any size, and takes twice as many round trips."""


async def select_protocol(protocol: str, stream: Any) -> None:
    """Agree on `protocol` as the side that opened `stream`. Raises `StreamClosed`."""
    await stream.write(encode_protocol_request(protocol))
    await expect_protocol(protocol, stream)


def encode_protocol_request(protocol: str) -> bytes:
    """Encode a request for `protocol`. Sending more data with it saves a round trip."""
    return _encode_line(_MULTISTREAM) + _encode_line(protocol)


async def expect_protocol(protocol: str, stream: Any) -> None:
    """Read the reply to a `encode_protocol_request`. Raises `StreamClosed`."""
    if await _read_line(stream) != _MULTISTREAM or await _read_line(stream) != protocol:
        raise StreamClosed(f"{protocol} is not served")


async def accept_protocol(protocols: Collection[str], stream: Any) -> str:
    """Agree on one of `protocols` as the other side. Raises `StreamClosed`."""
    if await _read_line(stream) != _MULTISTREAM:
        raise StreamClosed("it does not speak multistream")
    await stream.write(_encode_line(_MULTISTREAM))
    while (wanted := await _read_line(stream)) not in protocols:
        await stream.write(_encode_line("na"))
    await stream.write(_encode_line(wanted))
    return wanted


def _encode_line(text: str) -> bytes:
    return bytes([len(text) + 1]) + text.encode() + b"\n"


async def _read_line(stream: Any) -> str:
    """Read at most 127 bytes: a longer line would need a longer length prefix."""
    [size] = await stream.read(1)
    line = bytes(await stream.read(size)) if 0 < size < 128 else b""
    if not line.endswith(b"\n"):
        raise StreamClosed("not a line of multistream")
    return line[:-1].decode(errors="replace")
