"""The commands sent to systemd and launchd, and how their output is read."""

import grp
import os
import plistlib
import re
import shutil
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from pxd.cli.commands.node.service_managers import Launchd, Systemd
from pxd.cli.options import CommandError
from scripts.lib.service_files import build_service_files

TICKET = "pxd1ticket"
Script = Callable[[str, str], None]

# What launchctl does, as far as pxd relies on it. A job takes a moment to go.
LAUNCHCTL = """
job=$FAKE/job
case $1 in
print)
  if [ -f "$job.going" ]; then rm "$job.going" "$job"; exit 0; fi
  [ -f "$job" ] || { echo "Could not find service" >&2; exit 113; }
  printf 'system/dev.pxd = {\\n\\tstate = running\\n\\tpid = 4711\\n}\\n' ;;
bootstrap)
  [ ! -f "$job" ] || { echo "Bootstrap failed: 5: Input/output error" >&2; exit 5; }
  cp "$3" "$job" ;;
bootout) touch "$job.going" ;;
esac
"""


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Script:
    """Puts shell scripts on the PATH. They note how they were called."""

    def make(name: str, body: str) -> None:
        path = tmp_path / "bin" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(f'#!/bin/sh\necho "{name} $*" >> {tmp_path}/calls\n{body}\n')
        path.chmod(0o755)

    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    monkeypatch.setenv("FAKE", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("LOGNAME", "anna")
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.setattr(os, "getuid", lambda: 1000)
    return make


def calls(tmp_path: Path) -> list[str]:
    lines = (tmp_path / "calls").read_text().splitlines()
    (tmp_path / "calls").unlink()
    return lines


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="install systemd for its analyzer")
@pytest.mark.parametrize(("user", "mode"), [(0, "--system"), (1000, "--user")])
def test_systemd_accepts_the_unit(
    user: int, mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "getuid", lambda: user)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    unit = tmp_path / "pxd.service"
    unit.write_text(Systemd().unit([shutil.which("true") or "", "start", '--name=a "b" 5%n$HOME']))
    result = subprocess.run(
        ["systemd-analyze", mode, "verify", unit], capture_output=True, text=True, timeout=300
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert r'"--name=a \"b\" 5%%n$$HOME"' in unit.read_text()
    assert "\nOOMPolicy=continue\n" in unit.read_text()


def test_both_units_allow_for_the_setuid_program_that_cuda_needs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "getuid", lambda: 0)
    assert re.search(r"^ExecStartPre=-\+.*nvidia-modprobe -u -c 0$", Systemd().unit(["pxd"]), re.M)
    monkeypatch.setattr(os, "getuid", lambda: 1000)
    assert "NoNewPrivileges" not in Systemd().unit(["pxd"])


def test_checked_in_service_files_match_the_generated_ones() -> None:
    for path, content in build_service_files().items():
        assert path.read_text() == content, "run scripts/docs"


def test_systemd_install_enables_the_unit_with_the_ticket_in_an_env_file(
    script: Script, tmp_path: Path
) -> None:
    script("systemctl", "case $* in *MainPID*) echo 4711 ;; esac")
    script("loginctl", "")
    manager = Systemd()
    environment = tmp_path / ".config/pxd/pxd.env"
    environment.parent.mkdir(parents=True)
    environment.write_text("HF_TOKEN=x\nPXD_JOIN=old\n")
    assert manager.install(["/opt/pxd", "start"], TICKET) == ""
    assert calls(tmp_path)[-3:] == [
        "systemctl --user enable pxd",
        "systemctl --user restart pxd",
        "loginctl enable-linger",
    ]
    assert manager.definition == tmp_path / ".config/systemd/user/pxd.service"
    assert TICKET not in manager.definition.read_text()
    assert environment.read_text() == f"HF_TOKEN=x\nPXD_JOIN={TICKET}\n"
    assert environment.stat().st_mode & 0o777 == 0o600
    assert manager.pid() == 4711

    script("loginctl", "exit 1")
    assert "sudo loginctl enable-linger" in manager.install(["/opt/pxd", "start"], None)
    assert TICKET in environment.read_text()

    manager.start()
    assert calls(tmp_path)[-1] == "systemctl --user start pxd"

    script("systemctl", "case $* in *start*) exit 1 ;; esac")
    with pytest.raises(CommandError, match="journalctl"):
        manager.start()
    manager.uninstall()
    assert not manager.definition.exists()


def test_systemd_install_writes_no_unit_if_systemd_is_not_running(script: Script) -> None:
    script("systemctl", "echo 'Failed to connect to bus' >&2; exit 1")
    manager = Systemd()
    with pytest.raises(CommandError, match="Failed to connect to bus"):
        manager.install(["/opt/pxd", "start"], TICKET)
    assert not manager.definition.exists()


@pytest.mark.slow
def test_launchd_install_bootstraps_a_system_job_and_uninstall_removes_it(
    script: Script, tmp_path: Path
) -> None:
    script("launchctl", LAUNCHCTL)
    script("sudo", 'shift 2; exec "$@"')
    (tmp_path / "LaunchDaemons").mkdir()
    manager = Launchd(tmp_path / "LaunchDaemons")
    assert manager.pid() is None
    manager.install(["/opt/pxd", "start", "--name=<&>"], TICKET)
    # launchd takes no job while it still knows an older one of the same name.
    manager.install(["/opt/pxd", "start", "--name=<&>"], TICKET)
    assert manager.pid() == 4711
    assert manager.definition.stat().st_mode & 0o777 == 0o600, "it holds the ticket"
    job = plistlib.loads((tmp_path / "job").read_bytes())
    assert job["ProgramArguments"] == ["/opt/pxd", "start", "--name=<&>"]
    assert job["EnvironmentVariables"] == {"HOME": str(tmp_path), "PXD_JOIN": TICKET}
    assert job["UserName"] == "anna"
    assert Path(job["StandardErrorPath"]).parent.is_dir()
    assert manager.log_command.endswith(job["StandardErrorPath"])
    # Only in the domain "system" may it use the local network without a permission.
    assert any(re.fullmatch(r"sudo .* launchctl bootstrap system .*", c) for c in calls(tmp_path))

    job["EnvironmentVariables"]["HF_ENDPOINT"] = "https://mirror.example"
    manager.definition.write_bytes(plistlib.dumps(job))
    manager.install(["/opt/pxd", "start"], None)
    variables = plistlib.loads((tmp_path / "job").read_bytes())["EnvironmentVariables"]
    assert variables == {"HOME": str(tmp_path), "HF_ENDPOINT": "https://mirror.example"}
    manager.uninstall()
    assert manager.pid() is None
    assert not manager.definition.exists()

    script("sudo", "echo 'anna is not in the sudoers file' >&2; exit 1")
    with pytest.raises(CommandError, match=r"pxd start --detach.*sudoers"):
        manager.install(["/opt/pxd", "start"], None)


def test_commands_that_start_a_launchd_job_at_once_load_it_once(script, tmp_path):
    script("launchctl", LAUNCHCTL)
    script("sudo", 'shift 2; exec "$@"')
    Launchd(tmp_path).definition.touch()
    with ThreadPoolExecutor() as pool:
        list(pool.map(Launchd.start, [Launchd(tmp_path) for _ in range(4)]))
    assert [call.split()[1] for call in calls(tmp_path) if call.startswith("launchctl boot")] == [
        "bootstrap"
    ]


@pytest.mark.parametrize("groups", [["render", "video"], ["video"], []], ids=str)
def test_the_system_service_joins_the_gpu_groups_that_exist(
    groups: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grp, "getgrnam", dict.fromkeys(groups).__getitem__)
    monkeypatch.setattr(os, "getuid", lambda: 0)
    assert re.findall("SupplementaryGroups=(.*)", Systemd().unit(["pxd"])) == groups
    monkeypatch.setattr(os, "getuid", lambda: 1000)
    assert "SupplementaryGroups" not in Systemd().unit(["pxd"])
