"""Encodes and decodes the frames of data channels and executor sockets.

A frame is ``>II`` (header length, body length), a msgpack header and raw body bytes. The header is
one of the structs in `pxd.wire`; the body is tensor data described by the header's `Tensor`. Both
lengths are checked against `Limits` before anything is allocated.
"""

import struct
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgspec

from pxd.bounds import DECODE_ERRORS
from pxd.wire import Buffer, Frame, SizedHeader, Tensor

_PREFIX = struct.Struct(">II")
PREFIX_SIZE = _PREFIX.size
_SKIP_CHUNK_BYTES = 256 << 10


class WireError(Exception):
    """The bytes do not form a valid frame; the connection they came from cannot be used again."""


class Limits(msgspec.Struct, frozen=True):
    """The max bytes that a peer can make us allocate with one frame."""

    header_bytes: int = 8 << 20
    body_bytes: int = 256 << 20


_encoder = msgspec.msgpack.Encoder()
frame_decoder: msgspec.msgpack.Decoder[Frame] = msgspec.msgpack.Decoder(Frame)


def encode(header: Any, body_size: int = 0, limits: Limits | None = None) -> bytes:
    """Return prefix and header. The caller sends `body_size` bytes of body directly after them.

    Raises `WireError` if the frame would break `limits`, so that the sender notices, not the
    receiver.
    """
    limits = limits or Limits()
    data = _encoder.encode(header)
    if len(data) > limits.header_bytes or body_size > limits.body_bytes:
        raise WireError(f"frame too large: header {len(data)}, body {body_size} bytes")
    return _PREFIX.pack(len(data), body_size) + data


def drop_sent_bytes(parts: Sequence[Buffer], sent: int) -> list[memoryview]:
    """Return what remains of `parts` after the first `sent` bytes."""
    rest = []
    for part in parts:
        view = memoryview(part)[sent:]
        sent = max(0, sent - len(part))
        if len(view):
            rest.append(view)
    return rest


def decode_prefix(prefix: Buffer, limits: Limits) -> tuple[int, int]:
    """Return (header length, body length). Raises `WireError` if either breaks `limits`."""
    header_size, body_size = _PREFIX.unpack(prefix)
    if not 0 < header_size <= limits.header_bytes or body_size > limits.body_bytes:
        raise WireError(f"refusing a frame of header {header_size}, body {body_size} bytes")
    return header_size, body_size


def decode_header[HeaderT](
    data: Buffer, body_size: int, decoder: "msgspec.msgpack.Decoder[HeaderT]"
) -> HeaderT:
    """Decode and check a header. Its `tensor` or `size`, if it has one, must match the body."""
    try:
        header = decoder.decode(data)
    except DECODE_ERRORS as error:
        raise WireError(f"bad header: {error}") from error
    tensor = getattr(header, "tensor", None)
    expected = tensor.nbytes if isinstance(tensor, Tensor) else 0
    if isinstance(header, SizedHeader):
        expected = header.size
    if expected != body_size:
        raise WireError(f"body of {body_size} bytes where the header says {expected}")
    return header


async def read_frame[HeaderT](
    read_exactly: Callable[[int], Awaitable[Buffer]],
    decoder: "msgspec.msgpack.Decoder[HeaderT]",
    limits: Limits | None = None,
    wants: Callable[[HeaderT], bool] = lambda _: True,
) -> tuple[HeaderT, Buffer]:
    """Read one frame with `read_exactly(n)`, which must return n bytes or raise.

    If `wants` returns false for the header, the body is skipped and returned empty.
    """
    limits = limits or Limits()
    header_size, body_size = decode_prefix(await read_exactly(PREFIX_SIZE), limits)
    header = decode_header(await read_exactly(header_size), body_size, decoder)
    if body_size and wants(header):
        return header, await read_exactly(body_size)
    for offset in range(0, body_size, _SKIP_CHUNK_BYTES):
        await read_exactly(min(_SKIP_CHUNK_BYTES, body_size - offset))
    return header, b""
