"""Shows the metadata of a model without a node, for `pxd plan`."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from pxd.models import DEMO_DIRECTORY
from pxd.models.catalog import catalog
from pxd.models.errors import ModelError, NoSuchModel
from pxd.settings import DEMO_MODEL
from pxd.store.core.manifest import is_hub_id
from pxd.store.disk.disk import Disk
from pxd.store.disk.space import translate_disk_errors
from pxd.store.importers.hub import import_hub
from pxd.store.importers.local import check_untrusted_directory, write_directory


@contextmanager
def preview(source: str | Path) -> Iterator[Path]:
    """Yield a directory for a path or a model on the hub. No weights are read or downloaded.
    Blocks. Raises `ModelError`."""
    with TemporaryDirectory(prefix="pxd-") as scratch:
        with translate_disk_errors(str(source)):
            directory = _prepare(str(source), Path(scratch))
        yield directory


def _prepare(source: str, scratch: Path) -> Path:
    path = Path(source).absolute()
    if os.path.isdir(source):
        check_untrusted_directory(path)
        return path
    if os.path.isfile(path):
        write_directory(path, scratch)
        return scratch
    if source == DEMO_MODEL:
        return DEMO_DIRECTORY
    if not is_hub_id(source.partition(":")[0]):
        if sizes := [entry.name for entry in catalog() if entry.name.startswith(f"{source}:")]:
            raise NoSuchModel(f"{source} has several sizes; choose {' or '.join(sizes)}")
        raise NoSuchModel(
            f"there is no model {source!r}: it is neither a name from `pxd search`, nor a "
            "directory on this machine, nor a Hugging Face ID such as Qwen/Qwen3-0.6B"
        )
    _, imported = import_hub(source)
    revision = imported.manifest.revision
    (scratch / "manifests").mkdir(parents=True, exist_ok=True)
    disk = Disk(scratch)
    disk.add(imported)
    disk.fill(imported)
    disk.refresh(revision)
    if error := disk.directory_errors[revision]:
        raise ModelError(error)
    return disk.directory_path(revision)
