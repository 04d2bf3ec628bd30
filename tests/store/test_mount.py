"""A disk that is absent is not taken for an empty one."""

import errno
import shutil
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from pxd.cluster.model_choice import ChoiceError
from pxd.daemon.run_daemon import _check_models_dir
from pxd.models.errors import ModelError
from pxd.serving.requests.find_model import find_model
from pxd.serving.requests.generation import CannotLoad
from pxd.settings import DataFiles, Settings
from pxd.store.disk.mount import DiskMissing, Mount
from tests.store.home import MODEL, Home, intact_layers


def pretend_mounted(monkeypatch: pytest.MonkeyPatch, mount_point: Path) -> None:
    disks = [Mock(mountpoint=str(mount_point))]
    monkeypatch.setattr("psutil.disk_partitions", Mock(return_value=disks))


@pytest.mark.slow
@pytest.mark.parametrize("when", ["running", "stopped"])
@pytest.mark.parametrize("mount_point", ["big", "big/pxd-models", "pxd-models"])
async def test_unmounted_disk_is_reported_and_models_load_after_remount(
    clock: MockClock, home: Home, mount_point: str, when: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben = home.ben
    await ben.stop()
    pretend_mounted(monkeypatch, ben.files.root / mount_point)
    if "big" in mount_point:
        ben.files = DataFiles(ben.files.root, str(ben.files.root / "big"))
    await ben.start()
    original = home.upload()
    await ben.pull()
    if when == "stopped":
        await ben.stop()
    mount = ben.files.root / mount_point
    unplugged = mount.rename(ben.files.root / "unplugged")
    mount.mkdir()
    if when == "stopped":
        await ben.start()
    await trio.sleep(60)

    assert "start over: `rm " in ben.cluster.record.problem
    with pytest.raises(CannotLoad, match="the disk with the models of ben is missing"):
        find_model(home.anna.cluster, MODEL)
    with pytest.raises(ChoiceError, match="Connect or mount it"):
        await ben.pull()
    assert not any(mount.iterdir())

    home.hub.fails_after = 0
    unplugged.rename(mount)
    await trio.sleep(15)
    assert not ben.cluster.record.problem
    assert intact_layers(await ben.load_alone(), original) == {0, 1, 2, 3}


async def test_scratch_directory_is_cleared_on_startup_but_not_on_remount(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben = home.ben
    await ben.stop()
    pretend_mounted(monkeypatch, ben.files.store)
    await ben.start()
    await ben.store.sync.require_disk()
    merged = ben.store.disk.scratch / "pxd-import-12345678"
    merged.mkdir(parents=True)
    manifests = ben.files.store / "manifests"
    hidden = manifests.rename(ben.files.root / "hidden")
    with pytest.raises(ModelError, match="Connect or mount it"):
        await ben.store.sync.require_disk()
    hidden.rename(manifests)
    await ben.store.sync.require_disk()
    assert merged.exists()

    await ben.stop()
    await ben.start()
    await ben.store.sync.require_disk()
    assert not merged.exists()


def test_claim_raises_disk_missing_until_store_location_file_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_mounted(monkeypatch, tmp_path / "big")
    files = DataFiles(tmp_path, str(tmp_path / "big"))
    mount = Mount(files)
    mount.claim()
    shutil.rmtree(files.store)
    with pytest.raises(DiskMissing, match=f"rm {files.store_location}"):
        mount.claim()
    files.store_location.unlink()
    assert mount.claim()
    with pytest.raises(ModelError, match="another pxd uses it"):
        Mount(files).claim()
    mount.release()


def test_claim_rejects_stale_store_exposed_by_unmounting_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = DataFiles(tmp_path)
    list_disks = Mock(return_value=[])
    monkeypatch.setattr("psutil.disk_partitions", list_disks)
    mount = Mount(files)
    mount.claim()
    (tmp_path / "disk").mkdir()
    for _ in range(2):
        files.store.rename(tmp_path / "covered")
        (tmp_path / "disk").rename(files.store)
        list_disks.return_value = [Mock(mountpoint=str(files.store))]
        assert mount.claim()

        files.store.rename(tmp_path / "disk")
        (tmp_path / "covered").rename(files.store)
        list_disks.return_value = []
        with pytest.raises(DiskMissing):
            mount.claim()


def test_the_data_directory_may_move_onto_the_disk_of_the_models(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, data = tmp_path / "disk", tmp_path / "data"
    (disk / "models").mkdir(parents=True)
    data.mkdir()
    files = DataFiles(data)
    files.store.symlink_to(disk / "models")
    monkeypatch.setattr("psutil.disk_partitions", Mock(return_value=[Mock(mountpoint=str(disk))]))
    assert Mount(files).claim()

    data.rename(disk / "data")
    data.symlink_to(disk / "data")
    assert Mount(files).claim()


async def test_a_pull_gives_up_on_a_disk_that_hangs(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    responds = threading.Event()
    monkeypatch.setattr(Mount, "has_store", lambda _: responds.wait())
    monkeypatch.setattr("pxd.store.sync.DISK_TIMEOUT_S", 0.05)
    try:
        with pytest.raises(ChoiceError, match="does not respond; reconnect it"):
            await home.ben.pull()
    finally:
        responds.set()


@pytest.mark.parametrize("deleted", ["big", "big/pxd-models", "big/pxd-models/manifests"])
def test_an_emptied_folder_on_the_system_disk_gets_a_new_store(
    tmp_path: Path, deleted: str
) -> None:
    mount = Mount(DataFiles(tmp_path, str(tmp_path / "big")))
    mount.claim()
    shutil.rmtree(tmp_path / deleted)
    assert mount.claim()
    mount.release()


def test_claim_recreates_store_missing_from_data_directory(tmp_path: Path) -> None:
    files = DataFiles(tmp_path)
    Mount(files).claim()
    shutil.rmtree(files.store)
    assert Mount(files).claim()


@pytest.mark.parametrize("lack", ["symbolic links", "sparse files"])
def test_claim_rejects_file_system_without_symlinks_or_sparse_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lack: str
) -> None:
    if lack == "symbolic links":
        monkeypatch.setattr("os.symlink", Mock(side_effect=OSError(errno.ENOSYS, "")))
    else:
        monkeypatch.setattr("pxd.store.disk.mount.used_bytes", lambda _: 1 << 30)
    with pytest.raises(ModelError, match=f"does not support {lack}. exFAT"):
        Mount(DataFiles(tmp_path, str(tmp_path / "big"))).claim()


async def test_a_node_starts_without_sparse_files_and_reports_it(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben = home.ben
    await ben.stop()
    probe = Mock(return_value=False)
    monkeypatch.setattr("pxd.store.disk.mount._can_have_holes", probe)
    settings = Settings(data_dir=ben.files.root, name="ben", models_dir=str(ben.files.root / "big"))
    _check_models_dir(settings)
    probe.reset_mock()
    ben.files = settings.files
    await ben.start()
    await trio.sleep(60)
    assert "does not support sparse files" in ben.cluster.record.problem
    probe.assert_called_once()


def test_existing_store_requires_symlinks_but_not_sparse_file_support(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.store.disk.mount._can_have_holes", lambda _: False)
    files = DataFiles(tmp_path, str(tmp_path / "big"))
    (files.store / "manifests").mkdir(parents=True)
    (files.store / "manifests" / "revision.json").touch()
    mount = Mount(files)
    assert mount.claim()
    mount.release()
    monkeypatch.setattr("pxd.store.disk.mount._can_link_to", lambda _: False)
    with pytest.raises(ModelError, match="does not support symbolic links"):
        mount.claim()
