"""Adds a separately published MTP head to a model's snapshot in the Hugging Face cache.

A multi-token prediction (MTP) head drafts tokens for speculative decoding. MLX conversions of a
model lack it: the head of OWNER/NAME-4bit is in OWNER/NAME-MTP-4bit. Everything here blocks, and
may raise `ModelError` and `OSError`.
"""

import hashlib
import os
import re
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from pxd.models.config import ModelConfig
from pxd.models.describe import describe_files, snapshot_commit
from pxd.models.errors import ModelError
from pxd.models.families.table import family_of
from pxd.models.gguf.directory import MTP_HEAD
from pxd.models.hub.hub_cache import repository_directory, write_receipt
from pxd.models.store.integrity import is_damaged_blob
from pxd.weights.safetensors import data_offset, read_header

_MLX_REPO_NAME = re.compile(r"([^/]+/[^/]+?)(?:-MLX)?-(\dbit|bf16|mxfp\d|nvfp4)(?:-[\w-]+)?", re.I)


def candidate_mtp_repositories(name: str, directory: Path) -> list[str]:
    """List the repositories that may have the MTP head that a snapshot lacks, best first. A head of
    any precision fits the model."""
    match = _MLX_REPO_NAME.fullmatch(name) if snapshot_commit(directory) else None
    if match is None or not family_of(ModelConfig.read(directory).architecture).has_mlx_drafter:
        return []
    if describe_files(directory).mtp_tensors:
        return []
    base_name, precision = match.groups()
    kinds = precision, "4bit", "bf16"
    return [f"{base_name}-MTP-{kind}" for kind in dict.fromkeys(kinds)]


def check_mtp_head(mtp_directory: Path, directory: Path) -> None:
    """Raise `ModelError` unless the head's configuration fits the model's. The executor compares
    the tensors."""
    config = ModelConfig.read(mtp_directory)
    model = ModelConfig.read(directory)
    if not config.architecture.endswith("_mtp") or config.hidden_size != model.hidden_size:
        raise ModelError("it is no MTP head of this model")


def add_mtp_head(source: Path, name: str, directory: Path) -> None:
    """Copy a head's weights into a snapshot of the model `name`, like any file that pxd downloads.
    Their names get the prefix that they have in the makers' files."""
    if is_damaged_blob(source):
        raise ModelError(f"{source} does not match its digest")
    tensors = read_header(source)
    blobs = repository_directory(name) / "blobs"
    renamed = {f"mtp.{tensor}": info for tensor, info in tensors.items()}
    safetensors_header = msgspec.json.encode({"__metadata__": {"format": "mlx"}, **renamed})
    with TemporaryDirectory(dir=blobs) as scratch, source.open("rb") as data:
        copy = Path(scratch, MTP_HEAD)
        with copy.open("w+b") as file:
            file.write(len(safetensors_header).to_bytes(8, "little") + safetensors_header)
            data.seek(data_offset(tensors, source.stat().st_size))
            shutil.copyfileobj(data, file)
            file.seek(0)
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        blob = copy.replace(blobs / digest)
    # The receipt lets `pxd rm` delete the file.
    write_receipt(name, blob, f"{directory.name}/{MTP_HEAD}")
    (directory / MTP_HEAD).unlink(missing_ok=True)
    (directory / MTP_HEAD).symlink_to(os.path.relpath(blob, directory))
