"""What the store says when macOS refuses a folder, as it does for a launchd service."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from trio.testing import MockClock

from pxd.cluster.model_choice import ChoiceError
from pxd.machine import folder_privacy
from pxd.models.errors import ModelError
from pxd.settings import DataFiles
from pxd.store.disk.mount import Mount
from pxd.store.importers.local import list_files
from tests.models.files import write_model
from tests.models.gguf_files import write_gguf, write_ollama
from tests.store.home import Home

Guard = Callable[[Path], None]


@pytest.fixture(params=[False, True], ids=["stat-works", "stat-is-refused"])
def guard(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Guard:
    """Makes all that opens a folder, or anything in it, fail with `EPERM`."""
    monkeypatch.setattr(folder_privacy, "sys", SimpleNamespace(platform="darwin"))

    def refuse(folder: Path, owner: object, name: str) -> None:
        call = getattr(owner, name)

        def guarded(path, *arguments, **options):
            if not isinstance(path, int) and Path(path).is_relative_to(folder):
                raise PermissionError(errno.EPERM, os.strerror(errno.EPERM), str(path))
            return call(path, *arguments, **options)

        monkeypatch.setattr(owner, name, guarded)

    def guard(folder: Path) -> None:
        refuse(folder, Path, "open")
        for name in ("open", "scandir", "listdir", *(["stat"] if request.param else [])):
            refuse(folder, os, name)

    return guard


@pytest.mark.parametrize("kind", ["file", "directory", "blobs"])
def test_an_import_names_full_disk_access(tmp_path: Path, guard: Guard, kind: str) -> None:
    folder = tmp_path / "Downloads"
    model = write_model(folder) if kind == "directory" else write_gguf(folder / "a.gguf")
    if kind == "blobs":
        model = write_ollama(tmp_path, model)
        folder = tmp_path / "blobs"
    guard(folder)
    with pytest.raises(ModelError, match=rf"open {folder}.*python.* Full Disk Access"):
        list_files(model)


@pytest.mark.parametrize("has_store", [False, True])
def test_a_refused_models_dir_is_not_called_unmounted(
    tmp_path: Path, guard: Guard, has_store: bool
) -> None:
    (tmp_path / "ssd").mkdir()
    mount = Mount(DataFiles(tmp_path, str(tmp_path / "ssd")))
    if has_store:
        mount.claim()
        mount.release()
    guard(tmp_path / "ssd")
    with pytest.raises(ModelError, match="Full Disk Access"):
        mount.claim()


async def test_a_model_that_was_pulled_in_a_terminal_is_not_called_deleted(
    clock: MockClock, home: Home, guard: Guard
) -> None:
    name = await home.anna.pull(write_gguf(home.root / "Downloads/tiny.gguf"))
    await home.anna.stop()
    guard(home.root / "Downloads")
    await home.anna.start()
    with pytest.raises((ModelError, ChoiceError), match="Full Disk Access"):
        await home.anna.load_alone(name)
