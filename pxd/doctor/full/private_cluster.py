"""Runs nodes that have temporary directories and free loopback ports, and find nobody else."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx
import msgspec
import psutil

from pxd.api_types.status import ClusterStatus, ModelView
from pxd.machine.process.child_process import worker_environment
from pxd.settings import DataFiles

TIMEOUT_S = 1800.0
"""The time limit for a load or a request. An executor may have kernels to compile."""
BLOCKED_S = 10.0
"""How long a model may be blocked before the check gives up."""
STOP_S = 15.0
POLL_S = 0.1
_ISOLATION_FLAGS = (
    "--no-mdns --http 127.0.0.1:0 --listen 127.0.0.1:0 --kv-offload 0 --leave-timeout 0"
)


class CheckFailed(Exception):
    """Something did not run; the message says why."""


class DoesNotFit(CheckFailed):
    """No plan has room for the model."""


def last_line(output: str) -> str:
    return (output.strip().splitlines() or ["it printed nothing"])[-1]


def check_response(response: httpx.Response) -> None:
    """Raise `CheckFailed` with the node's message if it has refused a request."""
    if response.is_error:
        response.read()
        raise CheckFailed(response.json()["error"]["message"])


class PrivateNode:
    """A `pxd start` subprocess. Its methods raise `CheckFailed` and `httpx.HTTPError`."""

    def __init__(
        self, root: Path, options: Sequence[str], ticket: str, hardware_cache: Path
    ) -> None:
        """Start the node. Nodes share their device measurements in the file `hardware_cache`."""
        self._files = DataFiles(Path(tempfile.mkdtemp(dir=root)))
        self._hardware_cache = hardware_cache
        self._output = self._files.root / "output"
        if hardware_cache.exists():
            shutil.copyfile(hardware_cache, self._files.hardware)
        environment = {
            name: value
            for name, value in worker_environment().items()
            if not name.startswith("PXD_")
        }
        environment |= {"PXD_JOIN": ticket, "PXD_DATA_DIR": str(self._files.root)}
        with self._output.open("wb") as output:
            self._process = psutil.Popen(
                [sys.executable, "-P", "-m", "pxd", "start", *_ISOLATION_FLAGS.split(), *options],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=environment,
            )
        self.http = httpx.Client(trust_env=False, timeout=TIMEOUT_S)

    def connect(self) -> None:
        """Wait until the node is up, and point `http` at it."""
        self.wait_until(self._files.daemon.exists)
        address = json.loads(self._files.daemon.read_text(encoding="utf-8"))
        self.http.base_url = address["http"]
        self.http.headers["X-Pxd-Control"] = address["token"]
        if self._files.hardware.exists():
            shutil.copyfile(self._files.hardware, self._hardware_cache)

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while self._process.poll() is None:
            if is_done():
                return
            if time.monotonic() > deadline:
                raise CheckFailed(f"it was not ready after {TIMEOUT_S / 60:.0f} minutes")
            time.sleep(POLL_S)
        raise CheckFailed(f"pxd exited: {last_line(self._output.read_text(errors='replace'))}")

    def call(self, path: str, body: object = None) -> Any:
        """POST `body`, or GET without one, and return the decoded response."""
        response = self.http.request("GET" if body is None else "POST", path, json=body)
        check_response(response)
        return response.json()

    def status(self) -> ClusterStatus:
        return msgspec.convert(self.call("/cluster/status"), ClusterStatus)

    def executors(self) -> list[psutil.Process]:
        executors = []
        for child in self._process.children():
            with suppress(psutil.NoSuchProcess):
                if "pxd.worker" in child.cmdline():
                    executors.append(child)
        return executors

    def stop(self) -> None:
        self.http.close()
        with suppress(psutil.NoSuchProcess):
            processes = [self._process, *self._process.children(recursive=True)]
            self._process.terminate()
            _, survivors = psutil.wait_procs(processes, STOP_S)
            for process in survivors:
                with suppress(psutil.NoSuchProcess):
                    process.kill()


@contextmanager
def private_cluster(
    root: Path, model: Path, num_nodes: int, options: Sequence[str], show: Callable[[str], None]
) -> Iterator[list[PrivateNode]]:
    """Start nodes, and wait until they serve the model. Raises as `PrivateNode` does."""
    with ExitStack() as stack:
        nodes: list[PrivateNode] = []
        for number in range(1, num_nodes + 1):
            # The first node founds the cluster, and the others join it.
            ticket = nodes[0].call("/cluster/ticket")["ticket"] if nodes else ""
            node_options = [*options, "--name", f"node{number}", "--model", os.fspath(model)]
            nodes.append(PrivateNode(root, node_options, ticket, root / "hardware.json"))
            stack.callback(nodes[-1].stop)
            nodes[-1].connect()
        _wait_until_serving(nodes[0], show)
        yield nodes


def _wait_until_serving(node: PrivateNode, show: Callable[[str], None]) -> None:
    unblocked_at = time.monotonic()

    def is_serving() -> bool:
        """Show progress, and return whether the model is served. Raise if it stays blocked."""
        nonlocal unblocked_at
        status = node.status()
        view: ModelView | None = next(iter(status.models + status.pending), None)
        if view is None or not view.is_blocked:
            unblocked_at = time.monotonic()
        elif time.monotonic() - unblocked_at > BLOCKED_S:
            if view.state == "failed":
                raise CheckFailed(view.reason)
            raise DoesNotFit(view.reason)
        progress = next(iter(status.progress.values()), "")
        show(f"loading {progress}".strip() if view and view.state == "loading" else "loading")
        return view is not None and view.state == "serving"

    node.wait_until(is_serving)
