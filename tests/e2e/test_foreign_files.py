"""pxd deletes only its own files, from a start to its uninstallation."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from pxd.executors.offload_files import SlotFiles
from pxd.settings import DataFiles
from tests.checks.fault_injection.served_model import write_demo_gguf
from tests.cli.tools import WITH_PREFIX
from tests.models.fake_hub import local_hub
from tests.support.daemon_process import ON_LOOPBACK
from tests.tooling.fake_commands import write_commands
from tests.tooling.fake_release import RELEASE, STAND_INS

MODEL = "acme/tiny-GGUF:Q8_0"
FOREIGN_FILES = ("a" * 32 + ".json", "a" * 64, "2026-01-02/bin/pxd", "tmp12345678/thesis.tex")


def test_eviction_upgrade_rm_and_uninstall_delete_only_pxds_own_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = tmp_path / "disk"
    files = DataFiles(disk / "data", str(disk))
    files.root.mkdir(parents=True)
    releases = tmp_path / ".local/state/pxd-releases"
    for link in (releases, tmp_path / ".cache/pxd", files.kv_offload):
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(disk)
    repository = tmp_path / "repository"
    repository.mkdir()
    weights = write_demo_gguf(tmp_path).rename(repository / "tiny-Q8_0.gguf")
    write_commands(tmp_path, STAND_INS)
    environment = {
        "HOME": str(tmp_path),
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "PXD_DATA_DIR": str(files.root),
        "OFFLINE": "1",
    }
    foreign = {files.kv_offload, weights}

    def list_disk() -> set[Path]:
        return {Path(top, name) for top, *names in os.walk(disk) for name in names[0] + names[1]}

    def plant(*folders: Path) -> None:
        for folder in folders:
            for path in (folder / name for name in FOREIGN_FILES):
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text("mine")
                foreign.add(path)
            (folder / "0.0.1-2-3").symlink_to(repository)
            foreign.add(folder / "0.0.1-2-3")

    def run(*command: str | Path) -> None:
        subprocess.run(command, env=environment, check=True, timeout=300)
        assert [path for path in foreign if not path.exists()] == [], command

    def unpack(file: Path) -> Path:
        run("sh", file, "version")
        [python] = disk.glob("*/bin/python")
        return python.parents[1]

    plant(disk, files.root, files.scratch, files.checks, files.descriptions, files.agent_settings)
    plant(*(files.store / name for name in ("", "blobs", "manifests", "views", "scratch")))
    SlotFiles(files.kv_offload, MODEL, "key", 1, 1 << 20).write(0, bytes(32), b"K")
    [block] = disk.glob("*/0-*")
    plant(block.parent)
    # With room for one block, this evicts all that it can.
    SlotFiles(files.kv_offload, MODEL, "key", 1, 4096).write(1, bytes(32), b"K")
    assert not block.exists()

    run(RELEASE, tmp_path / "dist")
    [new] = (tmp_path / "dist").iterdir()
    old = tmp_path / "old"
    old.write_bytes(new.read_bytes().replace(b" release=", b" release=0.", 1))
    assert unpack(old) != unpack(new)

    pxd = (sys.executable, "-m", "pxd")
    with local_hub({"acme/tiny-GGUF": repository}, monkeypatch) as hub:
        environment["HF_ENDPOINT"] = hub.endpoint
        run(*pxd, "config", "models-dir", disk)
        try:
            run(*pxd, "start", "-d", "--executor=llama.cpp", "--kv-offload=0", *ON_LOOPBACK)
            run(*pxd, "pull", MODEL)
            [index] = files.store.glob("views/*/.pxd/index")
            plant(index.parents[1])
            run(*pxd, "rm", MODEL)
            stored = {path for path in list_disk() - foreign if path.is_relative_to(files.store)}
            assert [path.name for path in stored if not path.is_dir()] == ["lock"]
            run(*pxd, "pull", MODEL)
        finally:
            run(*pxd, "stop")

    run(*WITH_PREFIX, unpack(new), "uninstall", "--keep")
    assert index.exists()
    assert not any(disk.glob("*/bin/python"))
    run(*WITH_PREFIX, unpack(new), "uninstall", "--delete")
    assert not list_disk() - foreign - {parent for path in foreign for parent in path.parents}
