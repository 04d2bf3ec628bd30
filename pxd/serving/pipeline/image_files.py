"""Carries the file of an image from a request's ingress to its head, in pieces.

The ingress is the node that the client sent the image to. The head, the first node of the pipeline,
fetches it only if it has to encode it.
"""

import hashlib
from typing import Annotated

import msgspec
import trio

from pxd.bounds import Count, Identifier
from pxd.chat.images.image_limits import MAX_FILE_BYTES
from pxd.p2p.network import CallFailed, CallTimeout, Method, Network
from pxd.wire import ImageDigest

PIECE_BYTES = 256 << 10
"""Small, since pings share the connection."""
PIECE_TIMEOUT_S = 20.0
FILE_TIMEOUT_S = 300.0


class ImageRead(msgspec.Struct, frozen=True):
    """Asks for a piece of a request's image. Only the attempt's head may."""

    attempt_id: Identifier
    digest: ImageDigest
    offset: Count


class ImagePiece(msgspec.Struct, frozen=True):
    data: Annotated[bytes, msgspec.Meta(max_length=PIECE_BYTES)]
    """Less than `PIECE_BYTES` only at the end of the file."""


READ_IMAGE = Method("ingress.read-image", ImageRead, ImagePiece, limit=1024)


async def fetch_image(network: Network, ingress: str, attempt_id: str, digest: bytes) -> bytes:
    """Fetch the file with this SHA-256 from `ingress`, even if local. Raises `NetworkError`."""
    pieces = []
    hasher = hashlib.sha256()
    with trio.move_on_after(FILE_TIMEOUT_S) as scope:
        # A file of exactly the max size ends with an empty piece, hence the + 1.
        for offset in range(0, MAX_FILE_BYTES + 1, PIECE_BYTES):
            read = ImageRead(attempt_id, digest, offset)
            piece = await network.call(ingress, READ_IMAGE, read, timeout=PIECE_TIMEOUT_S)
            pieces.append(piece.data)
            hasher.update(piece.data)
            if len(piece.data) < PIECE_BYTES:
                break
    if scope.cancelled_caught:
        raise CallTimeout(f"it did not arrive within {FILE_TIMEOUT_S:g} s")
    if hasher.digest() != digest:
        raise CallFailed("bad-response", "it arrived damaged, or is too large")
    return b"".join(pieces)
