"""Runs pxd with stages that compute nothing: the last one returns `scripted_completions`."""

import sys
from typing import Any

from pxd.cli.main import main
from pxd.daemon import run_daemon
from pxd.executors.client.worker_process import WorkerExecutor, open_executor


def open_scripted(_kind: str, **_: Any) -> WorkerExecutor:
    command = [sys.executable, "-m", "tests.checks.clients.scripted_engine"]
    return WorkerExecutor(command, label="scripted executor")


# There is no such executor: nobody should be able to serve one by an option.
if getattr(run_daemon, "open_executor", None) is not open_executor:
    raise ImportError("the daemon no longer takes open_executor from here")
setattr(run_daemon, "open_executor", open_scripted)  # noqa: B010

if __name__ == "__main__":
    main()
