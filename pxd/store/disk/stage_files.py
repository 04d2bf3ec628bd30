"""Watches the weights of a stage while it loads and serves."""

from collections.abc import Sequence
from pathlib import Path

from pxd.models.gguf.directory import is_gguf
from pxd.models.stamps import stamp_of
from pxd.store.disk.blob import Blob


class StageFiles:
    """A model's directory, as it was when its weights had just been verified."""

    def __init__(self, directory: Path, blobs: Sequence[Blob] = ()) -> None:
        self.directory = directory
        self.are_mapped = is_gguf(directory)
        """An executor maps GGUF files, so it computes with whatever is written into them later."""
        self._blobs = {blob.path: (blob, blob.num_faults) for blob in blobs if blob.file.is_weights}
        self.stamps = {path: stamp_of(path) for path in self._blobs}

    def have_changed(self, *, is_loaded: bool) -> bool:
        """Return whether the stage may have other bytes than were verified.

        Once it `is_loaded`, it keeps a file that is deleted or replaced by another.
        """
        for path, (blob, num_faults) in self._blobs.items():
            old = self.stamps[path]
            new = stamp_of(path)
            if old is None or new is None or new.inode != old.inode:
                if is_loaded:
                    continue
                return True
            if new != old:
                if path != blob.own_path and new.mtime_ns != old.mtime_ns:
                    return True
                # pxd writes other layers, and backup programs change the ctime: the bytes tell.
                try:
                    blob.verify()
                except OSError:
                    return True
                if blob.path != path:
                    return True
                self.stamps[path] = new
            if blob.num_faults != num_faults:
                return True
        return False
