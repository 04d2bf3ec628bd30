"""Workers keep their temporary files where no other user can reach them."""

import os
import stat
import tempfile
from pathlib import Path

import pytest

from pxd.machine.process.child_process import worker_environment


@pytest.fixture
def shared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    tmp_path.chmod(0o1777)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


def test_the_workers_of_one_user_share_a_private_directory(shared: Path) -> None:
    directory = Path(worker_environment()["TMPDIR"])
    assert directory.parent == shared
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    assert worker_environment()["TMPDIR"] == str(directory)


def test_worker_tmpdir_does_not_follow_a_planted_symlink(shared: Path) -> None:
    target = shared / "target"
    target.mkdir(mode=0o700)
    (shared / f"pxd-tmp-{os.getuid()}").symlink_to(target)
    assert not target.samefile(worker_environment()["TMPDIR"])
