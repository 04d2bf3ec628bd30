"""Running pxd commands: in this process, or as a person's shell would."""

import json
import os
import subprocess
import sys
import time
from functools import cache
from pathlib import Path

from typer import testing
from typer.testing import CliRunner, Result

from pxd.cli.main import app
from pxd.identity import lock_data_dir
from tests.api.fakes import TOKEN

# It would build all commands from their signatures at every call.
testing._get_command = cache(testing._get_command)

_RUN_WITH_PREFIX = """
import os, sys
from pxd import settings
sys.prefix = sys.argv.pop(1)
os.getuid = lambda: 1000
settings.SERVICE_DATA_DIR /= "absent"
from pxd.cli.main import main
main()
"""
WITH_PREFIX = (sys.executable, "-c", _RUN_WITH_PREFIX)
"""Runs pxd as if a user had installed it in the next argument. It cannot find a system service."""

HELD_LOCKS = {}


def pxd(*arguments: str, stdin: str | bytes | None = None) -> Result:
    return CliRunner().invoke(app, list(arguments), input=stdin)


def command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "pxd", *arguments]


def run(*arguments: str, **environment: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        command(*arguments),
        capture_output=True,
        text=True,
        timeout=300,
        stdin=subprocess.DEVNULL,
        env={**os.environ, **environment},
    )


def write_daemon_file(root: Path, url: str, pid: int | None = None, token: str = TOKEN) -> None:
    """Pose as a daemon, which holds the lock until `release_lock` or the end of the test."""
    root.mkdir(parents=True, exist_ok=True)
    if root not in HELD_LOCKS:
        HELD_LOCKS[root] = lock_data_dir(root / "daemon.lock")
    content = {"pid": pid or os.getpid(), "http": url, "started": time.time(), "token": token}
    (root / "daemon.json").write_text(json.dumps(content))


def release_lock(root: Path) -> None:
    """Leave the daemon's file behind, as a kill does."""
    HELD_LOCKS.pop(root).close()
