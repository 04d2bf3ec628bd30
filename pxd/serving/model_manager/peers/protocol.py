"""Defines the messages with which nodes ask each other for model files.

A node calls GET_MANIFEST for the list of a model's files, GET_DIGESTS for the checksums of chunks
(pieces of a weights file), and READ for the bytes.
"""

from typing import Annotated

import msgspec

from pxd.models.store.chunks import CHUNK_BYTES, DIGEST_BYTES
from pxd.models.store.manifest import FileName, Fingerprint, Manifest
from pxd.p2p.network import Method
from pxd.wire import MAX_WEIGHTS_BYTES, Count, Name

MAX_DIGESTS = 1024
"""The limit for one call. Computing one reads `CHUNK_BYTES`."""
DAMAGED = "damaged"
"""The code of a failed call whose data differs from its digest at the source."""


class ManifestRequest(msgspec.Struct, frozen=True):
    """Asks what the node has of a model, under the name in the node's record."""

    model: Name


class FileRef(msgspec.Struct, frozen=True):
    """Names one file of one revision of a model, as the `Manifest` does."""

    model: Name
    fingerprint: Fingerprint
    files_digest: Fingerprint
    file: FileName


class DigestsRequest(msgspec.Struct, frozen=True):
    """Asks for the digests of `count` chunks of weights, starting at `first`."""

    ref: FileRef
    first: Annotated[int, msgspec.Meta(ge=0, lt=1 << 48)]
    count: Annotated[int, msgspec.Meta(ge=1, le=MAX_DIGESTS)]


class DigestsResponse(msgspec.Struct, frozen=True):
    """The digests of all chunks asked for, joined in order."""

    digests: Annotated[bytes, msgspec.Meta(max_length=MAX_DIGESTS * DIGEST_BYTES)]


class ReadRequest(msgspec.Struct, frozen=True):
    """Asks for bytes [offset, offset + size) of a file. They arrive in a `Weights` frame with this
    `number`, before or after the response."""

    number: Count
    ref: FileRef
    offset: Count
    size: Annotated[int, msgspec.Meta(ge=1, le=MAX_WEIGHTS_BYTES)]


class ReadResponse(msgspec.Struct, frozen=True):
    """Confirms that the bytes are on their way. `busy` means that this node also serves requests,
    so the receiver should ask for one chunk at a time."""

    busy: bool


GET_MANIFEST = Method("pxd.model.open", ManifestRequest, Manifest, limit=4096)
GET_DIGESTS = Method("pxd.model.digests", DigestsRequest, DigestsResponse, limit=4096)
READ = Method("pxd.model.read", ReadRequest, ReadResponse, limit=4096)

# A chunk must fit into one frame.
assert CHUNK_BYTES <= MAX_WEIGHTS_BYTES
