"""`pxd start --detach`. The daemon is a stand-in."""

import json
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer

from pxd.cli import autostart, detach
from pxd.cli.autostart import start_if_needed
from pxd.cli.commands.node.start_options import build_start_command
from pxd.cli.detach import run_detached
from pxd.cli.find_daemon import read_daemon_file
from pxd.identity import lock_data_dir
from pxd.settings import DataFiles, Settings
from tests.api.fakes import TICKET, TOKEN, LiveServer
from tests.cli.tools import pxd, write_daemon_file

DAEMON = """
import fcntl, json, os, signal, sys
root, url, token = sys.argv[1:]
fcntl.flock(os.open(root + "/daemon.lock", os.O_CREAT), fcntl.LOCK_EX)
content = {"pid": os.getpid(), "http": url, "token": token}
with open(root + "/new", "w") as file:
    json.dump(content, file)
os.rename(root + "/new", root + "/daemon.json")
signal.pause()
"""


def test_run_detached_returns_once_the_node_runs_in_its_own_session(
    server: LiveServer, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = Settings(data_dir=tmp_path / "new", name="anna")
    run_detached(
        settings, [sys.executable, "-c", DAEMON, str(settings.data_dir), server.url, TOKEN]
    )
    pid = read_daemon_file(settings.data_dir).pid
    assert pid is not None
    try:
        assert os.getsid(pid) == pid != os.getsid(0), "its terminal cannot end it"
    finally:
        os.kill(pid, signal.SIGKILL)
    output = capsys.readouterr().out
    assert "http://127.0.0.1:8470/v1" in output
    assert TICKET not in output, "this is no terminal"


def test_run_detached_prints_the_startup_error_from_the_log(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = Settings(data_dir=tmp_path, name="anna")
    settings.files.log.write_text("pxd: an older failure\n")
    with pytest.raises(typer.Exit):
        run_detached(settings, ["sh", "-c", "echo 'pxd: the port is taken' >&2; exit 1"])
    assert capsys.readouterr().err.endswith(f"pxd: the port is taken (from {settings.files.log})\n")


def test_a_command_waits_for_a_node_that_is_starting(
    server: LiveServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files, content = DataFiles(tmp_path), json.dumps({"pid": os.getpid(), "http": server.url})
    comes_up = SimpleNamespace(
        monotonic=lambda: 0, sleep=lambda _: files.daemon.write_text(content)
    )
    monkeypatch.setattr(detach, "time", comes_up)
    with lock_data_dir(files.lock):
        start_if_needed(None, tmp_path)
    assert not files.log.exists(), "no second node was started"


def test_a_command_whose_daemon_loses_the_race_uses_the_winner(
    server, tmp_path, monkeypatch, capsys
):
    def build_losing_command(root):
        write_daemon_file(root, server.url)
        return ["false"]

    monkeypatch.setattr(autostart, "build_start_command", build_losing_command)
    assert start_if_needed(None, tmp_path).status().nodes
    assert "Started" not in capsys.readouterr().err


@pytest.mark.parametrize("options", [[], ["--memory", "8"]], ids=["plain", "new-option"])
def test_start_detach_with_a_running_node_fails_only_with_new_options(
    options: list[str], server: LiveServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = DataFiles(tmp_path)
    files.daemon.write_text(json.dumps({"pid": os.getpid(), "http": server.url}))
    monkeypatch.setenv("PXD_MODELS_DIR", str(tmp_path))
    monkeypatch.setattr(sys, "orig_argv", ["false"])  # A second daemon fails.
    with lock_data_dir(files.lock):
        result = pxd("start", "--detach", "--data-dir", str(tmp_path), *options)
    assert result.exit_code == (1 if options else 0), result.output


def test_a_node_starts_from_a_python_without_a_script_beside_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n')
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    command = build_start_command(tmp_path)
    assert "pxd start" in subprocess.check_output([*command, "--help"], text=True, timeout=60)
