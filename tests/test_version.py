"""A commit has one version of its own, however its files got onto a machine."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from pxd.version import RELEASE

ROOT = Path(__file__).parent.parent


def run(*command: str | Path, cwd: Path, **env: str) -> str:
    env |= {"PATH": os.environ["PATH"], "HOME": str(cwd), "TZ": "Asia/Tokyo"}
    return subprocess.check_output(command, cwd=cwd, env=env, text=True, timeout=60).strip()


def version_in(directory: Path) -> str:
    return run(sys.executable, "-BS", "-c", "import pxd; print(pxd.__version__)", cwd=directory)


def commit(checkout: Path, date: str) -> str:
    git = ("git", "-c", "user.name=anna", "-c", "user.email=anna@example.org")
    run(*git, "add", ".", cwd=checkout)
    run(*git, "commit", "-q", "--allow-empty", "-m", date, cwd=checkout, GIT_COMMITTER_DATE=date)
    return run("git", "rev-parse", "HEAD", cwd=checkout)[:7]


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    if not (ROOT / ".git").exists():
        pytest.skip("in a source archive, pxd/version.py names the archived commit")
    directory = tmp_path / "checkout"
    (directory / "pxd").mkdir(parents=True)
    for name in ("pxd/__init__.py", "pxd/version.py", ".gitattributes"):
        shutil.copy(ROOT / name, directory / name)
    run("git", "init", "-q", cwd=directory)
    commit(directory, "2026-01-01T00:00:00Z")
    return directory


def add_metadata(directory: Path, version: str) -> None:
    info = directory / f"pxd-{version}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Name: pxd\nVersion: {version}\n")


def test_checkout_version_comes_from_git_head_not_installed_metadata(checkout: Path) -> None:
    add_metadata(checkout, version_in(checkout))
    sha = commit(checkout, "2026-02-03T05:05:06+01:00")
    assert version_in(checkout) == f"{RELEASE}.dev20260203040506+g{sha}"


@pytest.mark.slow
@pytest.mark.parametrize("tagged", [False, True])
def test_a_shallow_clone_and_an_archive_agree_with_the_checkout(
    checkout: Path, tmp_path: Path, tagged: bool
) -> None:
    commit(checkout, "2026-02-03T04:05:06Z")
    run("git", "tag", f"v{RELEASE}" if tagged else f"v{RELEASE}1", cwd=checkout)
    run("git", "clone", "-q", "--depth=1", checkout.as_uri(), "shallow", cwd=tmp_path)
    run("git", "archive", "--prefix=archive/", "-o", tmp_path / "pxd.tar", "HEAD", cwd=checkout)
    run("tar", "-xf", "pxd.tar", cwd=tmp_path)
    version = version_in(checkout)
    assert (version == RELEASE) == tagged
    assert version_in(tmp_path / "shallow") == version_in(tmp_path / "archive") == version


def test_version_falls_back_to_installed_metadata_without_git(checkout: Path) -> None:
    shutil.rmtree(checkout / ".git")
    assert version_in(checkout) == f"{RELEASE}.dev0+unknown"
    add_metadata(checkout, "0.0.7")
    assert version_in(checkout) == "0.0.7"


def test_imports_do_not_run_git() -> None:
    code = "import sys, pxd.cli.main, pxd.machine.hardware; print('pxd.version' in sys.modules)"
    assert run(sys.executable, "-c", code, cwd=ROOT) == "False"
