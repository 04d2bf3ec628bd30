"""A machine joins without showing its ticket, and comes back from a stop with its limits."""

import json
import shlex
import subprocess
import sys

import psutil
import pytest

from tests.support.daemon_process import ON_LOOPBACK

from .daemons import DEADLINE_S, Daemon, wait_for

pytestmark = pytest.mark.slow


def pxd(*arguments, cwd, stdin=""):
    command = [sys.executable, "-m", "pxd", *arguments]
    result = subprocess.run(
        command, input=stdin, cwd=cwd, capture_output=True, text=True, timeout=DEADLINE_S
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_piped_ticket_stays_private_and_stop_prints_the_command_with_the_limits(tmp_path):
    def list_nodes():
        return json.loads(pxd("status", "--json", *where, cwd=tmp_path))["nodes"]

    def describe_ben():
        nodes = list_nodes()
        assert len(nodes) == 2
        return next(node["memory_gib"] for node in nodes if node["name"] == "ben")

    where = "--data-dir", "ben's"
    options = "--name", "ben", "--memory", "700MB", "--layers=1-4", "--executor", "mlx"
    anna = Daemon(tmp_path, "anna", pins_demo=False)
    try:
        ticket = anna.ticket()
        start = "start", "--join", "--detach", *where, *options, *ON_LOOPBACK
        pxd(*start, cwd=tmp_path, stdin=f"\ufeff{ticket}\r\n")
        try:
            pid = json.loads((tmp_path / "ben's/daemon.json").read_text())["pid"]
            assert {"--join", ticket}.isdisjoint(psutil.Process(pid).cmdline())
            memory_gib = describe_ben()
            command = pxd("stop", *where, cwd=tmp_path).split("`")[1]
            assert command.startswith("pxd start --detach ")
            assert all(part in command for part in ("--memory 700MB", "--layers 1-4", "--no-mdns"))
            pxd(*shlex.split(command)[1:], cwd="/")
            # Without a ticket, the start does not wait for the other machines.
            wait_for(lambda: len(list_nodes()) == 2, "ben has found anna again")
            assert describe_ben() == memory_gib
            assert not (tmp_path / "ben's/config.toml").exists()
        finally:
            pxd("stop", "--now", *where, cwd=tmp_path)
    finally:
        anna.end()
