"""Real `pxd start` processes on loopback, each with a data directory of its own."""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import httpx
import psutil

from pxd.identity import Ticket
from tests.support import preloaded
from tests.support.daemon_process import ON_LOOPBACK, DaemonProcess
from tests.support.netns import Machine
from tests.support.processes import executors_among, wait_ended

# What has not happened by then never will; it says nothing about how fast a machine should be.
DEADLINE_S = 240.0
PAUSE_S = 0.2
"""Between two polls. Without it, polling would take the cores from the daemons."""
Status = dict[str, Any]


def wait_for(condition: Callable[[], Any], what: str, deadline_s: float = DEADLINE_S) -> Any:
    """Poll until `condition` returns something true; return that."""
    deadline = time.monotonic() + deadline_s
    while True:
        found = condition()
        if found:
            return found
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {deadline_s:g} s: {what}")
        time.sleep(PAUSE_S)


class Daemon:
    launcher: Sequence[str] = preloaded.DAEMON
    # The machine and the models are the same for all of them, so only the first one examines them.
    _hardware: ClassVar[bytes] = b""
    _descriptions: ClassVar = tempfile.TemporaryDirectory(prefix="pxd-descriptions-")

    def __init__(
        self,
        root: Path,
        name: str,
        *options: str,
        join: str | None = None,
        slower: int = 1,
        machine: Machine | None = None,
        environment: Mapping[str, str] | None = None,
        pins_demo: bool = True,
        demo: str = "demo",
        chooses_executor: bool = False,
    ) -> None:
        """`slower` than the first one by that factor, as far as the planner knows.

        On a `machine` of its own it uses the default ports and mDNS, else neither. The first of a
        cluster `pins_demo`, unless it has a `--model`; `demo` may be a copy's path. One that
        `chooses_executor` starts as a user's does: it measures, and reuses no other's results.
        """
        self.name = name
        self.machine = machine
        self._environment = {**os.environ, **(environment or {})}
        self.data_dir = root / name
        self.log_path = root / f"{name}.log"
        # The reference completions come from MLX.
        executor = () if chooses_executor else ("--executor", "mlx")
        self._options = [*(() if machine else ON_LOOPBACK), *executor, *options]
        self._program = machine.command(*self.launcher) if machine else self.launcher
        self._ticket = join
        self.data_dir.mkdir(parents=True, exist_ok=True)
        if executor:
            (self.data_dir / "descriptions").symlink_to(self._descriptions.name)
        if Daemon._hardware and executor:
            measured = json.loads(Daemon._hardware)
            for metric in ("tflops", "bandwidth"):
                measured["value"]["devices"][0][metric] /= slower
            (self.data_dir / "hardware.json").write_text(json.dumps(measured))
        # Only this once: after a restart, the cluster remembers what is pinned.
        self._spawn(*(() if join or "--model" in options or not pins_demo else ("--model", demo)))

    def _http(self, function: Callable[..., httpx.Response], path: str, **more: Any) -> Any:
        # Without certificates, which take longer to read than most calls take.
        call = partial(function, f"{self.url}{path}", verify=False, **more)
        return self.machine.call(call) if self.machine else call()

    def start(self, *options: str) -> None:
        """`options` override earlier ones, from now on."""
        self._options += options
        self._spawn()

    def _spawn(self, *options: str) -> None:
        self._daemon = DaemonProcess(
            self.name,
            self.data_dir,
            self.log_path,
            [*self._options, *options],
            pxd=self._program,
            join=self._ticket,
            environment=self._environment,
        )
        self.process = self._daemon.process

    def join(self, ticket: str) -> None:
        """Start again with another ticket than before."""
        self._ticket = ticket
        self.start()

    def keep_port(self) -> None:
        """Listen where it listens now after the next start, too, as daemons with defaults do."""
        [port] = re.findall(r"/tcp/(\d+)", Ticket.parse(self.ticket()).addresses[0])
        self._options += ["--listen", f"127.0.0.1:{port}"]

    @property
    def log(self) -> str:
        return self.log_path.read_text(errors="replace")

    @property
    def url(self) -> str:
        url = self._daemon.wait_for_url()
        is_usual = "--executor" in self._options and "--devices" not in self._options
        if not Daemon._hardware and is_usual:
            Daemon._hardware = (self.data_dir / "hardware.json").read_bytes()
        return url

    def status(self) -> Status:
        return (
            self._http(httpx.get, "/cluster/status", timeout=DEADLINE_S).raise_for_status().json()
        )

    @property
    def id(self) -> str:
        return self.status()["self"]

    def wait_status(self, condition: Callable[[Status], Any], what: str) -> Status:
        last: Status = {}

        def check() -> bool:
            nonlocal last
            last = self.status()
            return bool(condition(last))

        try:
            wait_for(check, what)
        except AssertionError as error:
            shown = json.dumps(last, indent=1)
            raise AssertionError(f"{error}\n{shown}\n{self.log[-5000:]}") from error
        return last

    def pxd(self, *arguments: str) -> "subprocess.CompletedProcess[str]":
        command = [*self._program, *arguments, "--data-dir", str(self.data_dir)]
        return subprocess.run(
            command, capture_output=True, text=True, timeout=DEADLINE_S, env=self._environment
        )

    def ticket(self) -> str:
        assert self.url
        token = json.loads((self.data_dir / "daemon.json").read_text())["token"]
        response = self._http(httpx.get, "/cluster/ticket", headers={"X-Pxd-Control": token})
        return response.raise_for_status().json()["ticket"]

    def replicate(self, model: str = "demo") -> None:
        """Have every node hold layers of a model, as a replica or as a spare."""
        # The daemon answers before it has imported the file of its `--model`.
        self.wait_status(lambda status: status["models"], "the model is imported")
        result = self.pxd("set", model, "--replicas", "all", "--no-wait")
        assert result.returncode == 0, result.stderr

    def chat(self, text: str, **options: Any) -> httpx.Response:
        body = {"messages": [{"role": "user", "content": text}], "temperature": 0, **options}
        return self._http(httpx.post, "/v1/chat/completions", json=body, timeout=DEADLINE_S)

    def answer(self, text: str, **options: Any) -> str:
        response = self.chat(text, **options)
        assert response.status_code == 200, response.text
        return response.json()["choices"][0]["message"]["content"]

    def children(self) -> list[psutil.Process]:
        """Its executors, and the processes of tokenizers."""
        return psutil.Process(self.process.pid).children(recursive=True)

    def executors(self) -> list[psutil.Process]:
        return executors_among(self.children())

    def signal(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def end(self) -> None:
        if self.process.poll() is None:
            children = self.children()
            self.process.kill()
            self.process.wait()
            assert not wait_ended(children, DEADLINE_S)


def pipelines(status: Status) -> list[list[dict[str, Any]]]:
    """The pipelines of the model that is served; each is a list of stages."""
    for model in status["models"]:
        if model["state"] == "serving":
            return model["pipelines"]
    return []


def own_stages(status: Status) -> list[tuple[int, int]]:
    """The ranges of the served pipeline, in order."""
    return [(stage["start"], stage["end"]) for line in pipelines(status)[:1] for stage in line]


def serving_on(count: int) -> Callable[[Status], bool]:
    """One pipeline alone, over `count` nodes."""
    return lambda status: [len(line) for line in pipelines(status)] == [count]


def all_hold(count: int) -> Callable[[Status], bool]:
    """The model is served and each of `count` nodes holds something, be it as a spare."""

    def check(status: Status) -> bool:
        alive = [node["stages"] for node in status["nodes"] if node["state"] == "alive"]
        ready = [stages and all(stage["state"] == "ready" for stage in stages) for stages in alive]
        lines = pipelines(status)
        states = {stage["state"] for line in lines for stage in line}
        return bool(lines) and states == {"ready"} and ready == [True] * count

    return check


@contextmanager
def cluster(
    root: Path,
    names: Sequence[str],
    *options: str,
    serving: bool = True,
    replicated: bool = False,
    demo: str = "demo",
    ready: Callable[[Status], bool] | None = None,
) -> Iterator[list[Daemon]]:
    """Daemons that know each other.

    With `serving` all see it `ready`, which unless given is one pipeline over all of them. If the
    demo is `replicated`, it is ready once all hold some of it.
    """
    daemons: list[Daemon] = []
    try:
        daemons.append(Daemon(root, names[0], *options, demo=demo))
        if len(names) > 1:
            ticket = daemons[0].ticket()
            daemons += [Daemon(root, name, *options, join=ticket) for name in names[1:]]
        if replicated:
            daemons[0].replicate(Path(demo).stem)
            ready = all_hold(len(names))
        for daemon in daemons:
            if serving:
                condition = ready or serving_on(len(names))
                daemon.wait_status(condition, f"served by {len(names)} nodes")
        yield daemons
    finally:
        for daemon in daemons:
            daemon.end()
        if sys.exc_info()[0] is not None and not os.environ.get("PXD_TEST_QUIET"):
            for daemon in daemons:
                print(f"----- log of {daemon.name}\n{daemon.log[-4000:]}")
