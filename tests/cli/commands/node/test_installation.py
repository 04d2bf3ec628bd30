"""`pxd update` and `pxd uninstall`, in a directory as scripts/install makes it."""

import json
import os
import subprocess
import sys
from importlib import metadata
from pathlib import Path
from unittest.mock import Mock

import pytest

from pxd.cli.commands.node import installation
from pxd.cli.commands.node.installation import update
from pxd.cli.options import CommandError
from pxd.settings import DataFiles
from tests.cli import tools
from tests.cli.tools import WITH_PREFIX, write_daemon_file

pytestmark = pytest.mark.slow


@pytest.fixture
def home(tmp_path: Path) -> Path:
    home = tmp_path / "lib/pxd"
    (home / "env/bin").mkdir(parents=True)
    (home / "env/bin/pxd").touch(mode=0o755)
    (home / "source").write_text("https://example.org/pxd.tar.gz\n")
    (home / "install").write_text('echo "installing $PXD_SOURCE"')
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/pxd").symlink_to(home / "env/bin/pxd")
    (tmp_path / "data").mkdir()
    (tmp_path / "data/node.key").touch()
    return home


def pxd(home: Path, *arguments: str, typed: str = "") -> "subprocess.CompletedProcess[str]":
    root = home.parent.parent
    return subprocess.run(
        [*WITH_PREFIX, str(home / "env"), *arguments],
        capture_output=True,
        text=True,
        timeout=300,
        input=typed,
        env={
            **os.environ,
            "PATH": f"{root}/bin:{os.environ['PATH']}",
            "HOME": str(root),
            "HF_HUB_CACHE": str(root / "hub"),
            "PXD_DATA_DIR": str(root / "data"),
        },
    )


def test_update_reinstalls_from_the_recorded_source(home: Path) -> None:
    result = pxd(home, "update")
    assert result.stdout == "installing https://example.org/pxd.tar.gz\n", result.stderr


@pytest.mark.parametrize(("typed", "kept"), [("n\n", True), ("y\n", False)])
def test_uninstall_asks_about_keys_and_models(home: Path, typed: str, kept: bool) -> None:
    result = pxd(home, "uninstall", typed=typed)
    assert result.returncode == 0, result.stderr
    root = home.parent.parent
    assert not home.exists()
    assert not (root / "bin/pxd").is_symlink()
    assert (root / "data/node.key").exists() == kept


def test_uninstall_stops_nothing_without_consent(home: Path) -> None:
    write_daemon_file(home.parent.parent / "data", "http://127.0.0.1:1")
    result = pxd(home, "uninstall", typed="n\n")
    assert ("Stop it?" in result.stdout, result.returncode, home.exists()) == (True, 1, True)


def test_uninstall_lets_the_service_manager_stop_a_daemon_that_does_not_answer(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data_dir = tmp_path / "data"
    write_daemon_file(data_dir, "http://127.0.0.1:1")
    manager = Mock()
    monkeypatch.setenv("PXD_DATA_DIR", str(data_dir))
    monkeypatch.setattr(installation, "SERVICE_DATA_DIR", data_dir)
    monkeypatch.setattr(sys, "prefix", str(home / "env"))
    monkeypatch.setattr(installation, "save_unit_options", lambda *_: data_dir)
    monkeypatch.setattr(installation, "service_manager", lambda: manager)
    with pytest.raises(CommandError):  # Nothing is deleted while it runs.
        installation.uninstall(Mock(), delete=False)
    manager.uninstall = DataFiles(data_dir).daemon.unlink
    installation.uninstall(Mock(), delete=False)
    assert not home.exists()


def test_update_and_uninstall_refuse_an_install_made_by_another_tool(home: Path) -> None:
    (home / "source").unlink()
    for command in ("update", "uninstall"):
        result = pxd(home, command)
        assert result.returncode == 1
        assert "was not created by" in result.stderr
    assert (home / "env").exists()


def test_update_of_a_single_file_install_says_to_replace_the_file(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home / "source").unlink()
    monkeypatch.setenv("PXD_FILE", "/usr/local/bin/pxd")
    result = pxd(home, "update")
    assert result.returncode == 1
    assert "replace /usr/local/bin/pxd" in result.stderr
    # A pxd of another kind may inherit the variable.
    assert "was not created by" in pxd(home, "uninstall", "--keep").stderr


def test_uninstall_keeps_foreign_files_beside_the_program(home: Path) -> None:
    foreign = [home / name for name in ("a.txt", "old.previous/a", "cache/b-v1/a", "python/a.py")]
    for path in foreign:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    assert "stays" in pxd(home, "uninstall", "--delete").stdout
    assert set(filter(Path.is_file, home.rglob("*"))) == set(foreign)


@pytest.mark.parametrize("foreign", ["shared", "shared/clone"])
def test_update_refuses_a_source_that_is_gone_or_foreign(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, foreign: str
) -> None:
    source = tmp_path / "shared/clone"
    (home / "source").write_text(f"{source}\n")
    execve = Mock()
    monkeypatch.setattr(sys, "prefix", str(home / "env"))
    monkeypatch.setattr(os, "execve", execve)
    with pytest.raises(CommandError, match="is gone"):
        update()

    source.mkdir(parents=True)
    lstat = Path.lstat
    # Only root could really give the directory away.
    owners = {tmp_path / foreign: Mock(st_uid=54321)}
    monkeypatch.setattr(Path, "lstat", lambda path: owners.get(path) or lstat(path))
    with pytest.raises(CommandError, match=f"{foreign} belongs to another user"):
        update()
    execve.assert_not_called()

    monkeypatch.setenv("SUDO_UID", "54321")
    update()
    execve.assert_called_once()


@pytest.mark.parametrize("installer", ["uv", "pip"])
def test_update_of_a_package_prints_the_guides_command_with_its_url(
    installer, tmp_path, monkeypatch
):
    origin = {"url": "https://example.com/pxd.git", "vcs_info": {"vcs": "git"}}
    for name in ("pxd", "torch"):
        (info := tmp_path / f"{name}-1.dist-info").mkdir()
        (info / "METADATA").write_text(f"Name: {name}\nVersion: 1\n")
        (info / "INSTALLER").write_text(installer)
        (info / "direct_url.json").write_text(json.dumps(origin))
    (tmp_path / "uv-receipt.toml").touch()
    packages = list(metadata.distributions(path=[str(tmp_path)]))
    monkeypatch.setattr(metadata, "distributions", lambda: packages)
    monkeypatch.setattr(metadata, "distribution", {each.name: each for each in packages}.get)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr("pxd.cli.commands.node.installation.is_from_wheel", lambda: True)
    command = tools.pxd("update").stderr.split("Run: `")[1].split("`")[0]
    for part in command.split(" && "):
        assert part.endswith(" 'pxd[torch] @ git+https://example.com/pxd.git'")
    options = command.partition(" 'pxd[")[0]
    guide = (Path(__file__).parents[4] / "pxd/docs/hardware.md").read_text()
    if installer == "uv":
        assert options.split(" --reinstall-package pxd ")[1] in guide
    else:
        assert options.endswith(" -m pip install --force-reinstall --no-deps")
