"""Computes a model's files digest, by which nodes tell whether they have the same model.

The fingerprint identifies only configuration and weights. The files digest adds the small files,
such as the tokenizer and the chat template.
"""

import hashlib
from pathlib import Path

from pxd.models.describe import describe_files, snapshot_commit
from pxd.models.errors import ModelError
from pxd.models.shards import INDEX_NAME
from pxd.models.store.manifest import metadata_files, read_label
from pxd.models.store.stamps import cache_until_files_change

HEX_DIGITS = 32
MAX_FILE_BYTES = 256 << 20
"""Larger metadata files are left out."""


@cache_until_files_change
def digest_files(directory: Path) -> str:
    """Return a shortened SHA-256 of everything that affects the output. For files from the hub or
    other nodes, which may be incomplete, it covers the whole model. Blocks. Raises `ModelError`."""
    # pxd's own copies may be incomplete, so they carry the digest in their label file.
    if label := read_label(directory):
        return label.files_digest
    return digest_metadata(directory, describe_files(directory).fingerprint)


def digest_metadata(directory: Path, fingerprint: str) -> str:
    """Combine a fingerprint with the small files in `directory`. Raises `ModelError`."""
    digest = hashlib.sha256(fingerprint.encode())
    try:
        # A hub commit identifies all files, and programs may fetch more small files later.
        paths = () if snapshot_commit(directory) else metadata_files(directory)
        for path in paths:
            if path.name != INDEX_NAME and path.stat().st_size <= MAX_FILE_BYTES:
                _update_digest(digest, path.name, path.read_bytes())
    except OSError as error:
        raise ModelError(f"{directory} cannot be read: {error}") from error
    return digest.hexdigest()[:HEX_DIGITS]


def _update_digest(digest: "hashlib._Hash", name: str, data: bytes) -> None:
    """Hash a file's name and data. Length prefixes keep the boundaries unambiguous."""
    for part in (name.encode(), data):
        digest.update(len(part).to_bytes(8, "big") + part)
