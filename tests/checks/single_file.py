"""Builds the single file, and starts, upgrades and uninstalls it as an ordinary user."""

import json
import os
import pwd
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from tests.checks.fault_injection.served_model import BUNDLED_GGUF, write_demo_gguf
from tests.support.daemon_process import ON_LOOPBACK
from tests.support.pages import ROOT
from tests.tooling.fake_commands import write_commands

# The real one would manage the service of whoever runs this check.
SYSTEMCTL = """
case $2 in
show) echo 0 ;;
disable) pxd stop || true ;;
restart) eval "$(sed -n 's/^ExecStart=//p' ~/.config/systemd/user/pxd.service) --detach" ;;
esac
"""
SHARED_FOLDERS = (".cache/pxd", ".local/state/pxd-releases", ".local/share/pxd", "disk/pxd-models")


def main(
    file: Annotated[Path | None, typer.Option(help="Try this file, and build none.")] = None,
    old: Annotated[Path | None, typer.Option(help="Upgrade from this earlier file.")] = None,
) -> None:
    """Try the real file in a temporary home, with a stand-in for systemd. Needs Linux."""
    with tempfile.TemporaryDirectory(prefix="pxd-file-") as directory:
        home = Path(directory)
        if file is None:
            subprocess.run([ROOT / "scripts/release", home / "dist"], check=True, timeout=7200)
            file = min(home.glob("dist/pxd-*-linux-*"))
        shutil.copy(file, home / "new")
        renamed = file.read_bytes().replace(b" release=", b" release=0.", 1)
        (home / "old").write_bytes(old.read_bytes() if old else renamed)
        (home / "bin").mkdir()
        write_commands(home / "bin", {"systemctl": SYSTEMCTL, "loginctl": "true"})
        model = write_demo_gguf(home)
        if os.getuid() == 0:
            subprocess.run(["chown", "-R", "nobody", home], check=True)
        try:
            _check(home, model)
        except BaseException:
            _run(home, "pxd logs; pxd stop; true")
            raise
    print("ok")


def _check(home: Path, model: Path) -> None:
    def count_releases() -> int:
        return len(list(home.rglob("bin/python3.15")))

    assert "incomplete" in _run(home, "head -c 50000000 new >half; ! sh half version 2>&1")
    _run(home, "install old bin/pxd")
    _run(home, f"pxd service install --memory 2 --models-dir disk {' '.join(ON_LOOPBACK)}")
    _run(home, f"pxd pin {model}")
    for folder in SHARED_FOLDERS:
        _run(home, f"mkdir -p {folder}/thesis && touch {folder}/thesis/one.tex")

    _run(home, "install new bin/pxd && pxd restart")
    assert count_releases() == 1
    _run(home, "find .cache -type f ! -name one.tex -delete")
    _run(home, "pxd service install --name studio")
    saved = json.loads(_run(home, "pxd config --json"))
    assert (saved["memory"], saved["models-dir"]) == (2, f"{home}/disk")
    assert "42" in _run(home, f"pxd run {BUNDLED_GGUF} 'What is 17 + 25?'")
    assert "Unpinned" in _run(home, f"pxd unpin {BUNDLED_GGUF}")

    _run(home, "pxd uninstall --delete")
    assert count_releases() == 0
    assert model.exists()
    for folder in SHARED_FOLDERS:
        left = [path.name for path in (home / folder).rglob("*")]
        assert left == ["thesis", "one.tex"], f"{folder} has {left}"


def _run(home: Path, command: str) -> str:
    """Run a shell command as the owner of `home`, and return its output."""
    print(f"$ {command}", flush=True)
    owner = pwd.getpwuid(home.stat().st_uid)
    output = subprocess.check_output(
        ["sh", "-c", command],
        cwd=home,
        env={"HOME": str(home), "PATH": f"{home}/bin:/usr/bin:/bin"},
        user=owner.pw_uid,
        group=owner.pw_gid,
        stdin=subprocess.DEVNULL,
        text=True,
        timeout=600,
    )
    print(output, end="", flush=True)
    return output


if __name__ == "__main__":
    typer.run(main)
