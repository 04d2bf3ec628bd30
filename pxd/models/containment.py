"""Checks that the files in a model's directory are its own: no links out of it, no special files.

Everything here blocks. `tokenizer_settings.py` covers paths in settings.

A model may come from a stranger, and its files are sent to other nodes, so a link could leak any
file of this machine. The Hugging Face cache needs an exception: there, the files in
models--NAME/snapshots/COMMIT/ are links into models--NAME/blobs/.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path

from pxd.models.errors import ModelError

BOOKKEEPING_DIR = ".pxd"
"""Marks a model directory: a directory of links that pxd has made."""
Inodes = list[tuple[int, int]]
"""The (file system, inode) of each of a model's files."""

_READ_PATTERNS = ("*", "*/config.json", "*/model.safetensors", "additional_chat_templates/*")
"""All that pxd and its libraries may open in a model's directory."""
_SNAPSHOT = re.compile(r"(.*/models--[^/]+)/snapshots/[^/]+(/.*)?")
_SHARED_BLOB = re.compile(r"[0-9a-f]{2}/[0-9a-f]{64}")


def check_directory(directory: Path) -> None:
    """Call `check_file` for all files of a directory, unless it is a model directory. Raises
    `ModelError`."""
    for path in () if is_model_directory(directory) else _list_readable_paths(directory):
        check_file(path, directory)


def check_file(path: Path, directory: Path) -> None:
    """Raise `ModelError` if `path` leads out of `directory`, or to a pipe, socket or device.

    Links to the repository's blobs in the hub's cache are allowed. So is a missing file.
    """
    root = _realpath(directory)
    target = _realpath(path)
    if not (target.is_relative_to(root) or _is_blob(path, target, root)):
        raise ModelError(
            f"{path} is a link that points outside {directory}, and a model may not read other "
            "files: if you trust it, put a copy or a hard link of its target in its place"
        )
    if os.path.exists(target) and not (os.path.isfile(target) or os.path.isdir(target)):
        raise ModelError(f"{path} is a pipe, a socket or a device, not a file: remove it")


def model_paths(directory: Path) -> list[Path]:
    """Return what a sandbox must allow to read a model: its directory, and the targets of its
    permitted links. Those are the files of a model directory, or blobs in the hub's cache."""
    root = _realpath(directory)
    if is_model_directory(directory):
        return [root, *map(_realpath, filter(os.path.islink, _list_readable_paths(directory)))]
    if (blobs := _find_blobs_directory(root)) is None:
        return [root]
    targets = ((path, _realpath(path)) for path in _list_readable_paths(directory))
    linked_blobs = {target for path, target in targets if _is_blob(path, target, root)}
    return [root, blobs, *sorted(target for target in linked_blobs if target.parent != blobs)]


def read_inodes(directory: Path) -> Inodes:
    """Identify a model's files by inode, as a sandbox does. Replaced files count as new."""
    stats = (path.stat() for path in model_paths(directory) if os.path.exists(path))
    return [(stat.st_dev, stat.st_ino) for stat in stats]


def is_model_directory(directory: Path) -> bool:
    """Return whether pxd has made a directory. Importers refuse those that only look like it, and
    no other node can send a link."""
    return os.path.isdir(directory / BOOKKEEPING_DIR)


def _list_readable_paths(directory: Path) -> Iterator[Path]:
    try:
        for pattern in _READ_PATTERNS:
            yield from sorted(directory.glob(pattern))
    except OSError as error:
        raise ModelError(f"{directory} cannot be read: {error}") from error


def _realpath(path: Path) -> Path:
    """Resolve links. Unlike `Path.resolve`, this does not raise for a loop of links."""
    return Path(os.path.realpath(path))


def _find_blobs_directory(root: Path) -> Path | None:
    """Return the repository's blobs directory if `root` is in a snapshot of the hub's cache."""
    match = _SNAPSHOT.fullmatch(str(root))
    return Path(match[1], "blobs") if match and not os.path.islink(f"{match[1]}/blobs") else None


def _is_blob(path: Path, target: Path, root: Path) -> bool:
    """Return whether `path` links to a blob of its repository, in either of the cache's layouts:

        path -> CACHE/models--NAME/blobs/DIGEST
        path -> CACHE/models--NAME/blobs/DIGEST -> CACHE/blobs/XX/DIGEST, shared by repositories

    `target` is the resolved `path`, and `root` the resolved directory of the model.
    """
    blobs = _find_blobs_directory(root)
    if blobs is None or not os.path.islink(path):
        return False
    if target.parent == blobs:
        return True
    cache_root = blobs.parents[1]
    if not _SHARED_BLOB.fullmatch(os.path.relpath(target, cache_root / "blobs")):
        return False
    # The repository's own blob must lead to the same shared file.
    return _realpath(blobs / path.readlink().name) == target
