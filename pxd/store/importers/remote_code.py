"""Gets the Python code of a model's tokenizer from a source that this node's user trusts."""

import hashlib
import os
import shlex
from pathlib import Path

from pxd.models.errors import ModelError
from pxd.store.disk.disk import Disk
from pxd.store.disk.space import translate_disk_errors
from pxd.store.importers.hub import download_code
from pxd.store.importers.local import import_path


def find_remote_code(disk: Disk, source: str, revision: str) -> Path:
    """Return a directory with the code and the small files. Blocks. Raises `ModelError`.

    All of it comes from `source`, because another node's settings could name any other code. On
    the hub, only the main branch counts, since strangers cannot put code there.
    """
    if os.path.isabs(source):
        # An earlier version of pxd may have listed further files of the folder.
        pulled = {blob.file.sha256 for blob in disk.blobs_of(revision)}
        files = import_path(Path(source), disk.hasher).manifest.files
        if not {file.sha256 for file in files} <= pulled:
            raise ModelError(
                f"{source} has changed; `pxd pull {shlex.quote(source)}` switches to the new files"
            )
        return Path(source)
    key = hashlib.sha256(source.encode()).hexdigest()[:16]
    directory = disk.directory_path(revision).with_suffix(f".code-{key}")
    if not directory.is_dir():
        hub = next(filter(None, (blob.file.hub for blob in disk.blobs_of(revision))), None)
        with translate_disk_errors(source):
            disk.make_directories()
            with disk.open_scratch() as scratch:
                download_code(source, hub.commit if hub else "", revision, Path(scratch))
                os.rename(scratch, directory)
    return directory
