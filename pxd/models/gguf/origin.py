"""Records which files on the hub a copy of a GGUF model was made from."""

from pathlib import Path
from typing import Annotated

import msgspec

from pxd.models.store.manifest import MAX_MODEL_BYTES, WeightsName
from pxd.wire import DECODE_ERRORS

ORIGIN_FILE = "hub_origin.json"
"""Other nodes get it with the model's small files. It is not part of the revision, because the same
bytes can be in many commits."""


class HubFile(msgspec.Struct, frozen=True):
    """A file in a Hugging Face repository. Other nodes send this, so every field is bounded."""

    commit: Annotated[str, msgspec.Meta(pattern=r"\A\w{1,64}\Z")]
    path: Annotated[str, msgspec.Meta(pattern=r"\A(?!/|(.*/)?\.\./).{1,512}\Z")]
    """Relative to the repository: no leading slash, and no "../"."""
    size: Annotated[int, msgspec.Meta(ge=1, le=MAX_MODEL_BYTES)]
    digest: Annotated[str, msgspec.Meta(pattern=r"\A[\w-]{1,128}\Z")]
    """The published SHA-256, or else the file's ETag."""

    @property
    def has_sha256(self) -> bool:
        return len(self.digest) == 64


def read_origin(directory: Path) -> dict[str, HubFile]:
    """Return the hub's file for each weights file in `directory`; empty if that is not known."""
    try:
        data = (directory / ORIGIN_FILE).read_bytes()
        return msgspec.json.decode(data, type=dict[WeightsName, HubFile])
    except (OSError, *DECODE_ERRORS):
        return {}
