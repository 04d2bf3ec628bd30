"""Defines the messages with which nodes ask each other for files. None contains a name or a
path."""

from typing import Annotated

import msgspec

from pxd.bounds import Count
from pxd.cluster.model_entry import Revision
from pxd.cluster.models_on_disk import ProofState
from pxd.models.file_patterns import MAX_FILES
from pxd.p2p.network import Method
from pxd.store.core.manifest import Manifest, Sha256
from pxd.wire import MAX_WEIGHTS_BYTES


class ManifestRequest(msgspec.Struct, frozen=True):
    revision: Revision


class OffersRequest(msgspec.Struct, frozen=True):
    files: Annotated[tuple[Sha256, ...], msgspec.Meta(max_length=MAX_FILES)]


class Offer(msgspec.Struct, frozen=True, array_like=True):
    """What a node has of a file."""

    bitmap: bytes
    proof: ProofState
    is_verified: bool
    """Whether all those chunks were read since the file last changed."""

    @property
    def mask(self) -> int:
        return int.from_bytes(self.bitmap, "little")


class OffersResponse(msgspec.Struct, frozen=True):
    files: Annotated[dict[Sha256, Offer], msgspec.Meta(max_length=MAX_FILES)]


class ReadRequest(msgspec.Struct, frozen=True):
    """Asks for whole chunks of a file, or for any bytes of its proof. They arrive in a `Weights`
    frame with this `read_id`, before or after the response."""

    read_id: Count
    file: Sha256
    offset: Count
    size: Annotated[int, msgspec.Meta(ge=1, le=MAX_WEIGHTS_BYTES)]
    of_proof: bool = False


class ReadResponse(msgspec.Struct, frozen=True):
    """Confirms that the bytes are on their way. `busy` means that this node also serves requests,
    so the receiver should ask for one chunk at a time."""

    busy: bool


GET_MANIFEST = Method("pxd.model.manifest", ManifestRequest, Manifest, limit=4096)
GET_OFFERS = Method("pxd.model.offers", OffersRequest, OffersResponse, limit=128 * MAX_FILES)
READ = Method("pxd.model.read", ReadRequest, ReadResponse, limit=4096)
