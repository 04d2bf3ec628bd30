"""Times the waits of daily use beside Ollama, each until one token is printed."""

import json
import os
import shutil
import socket
import subprocess
import sys
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from pxd.machine.hardware import count_fast_cores
from tests.support.errors import BenchError

TIMEOUT_S = 600
FIRST = "The first `run`, in an empty home directory"
AFTER_STOP = "`run`, after the server was stopped"
ON_DEMAND = "A load on demand, through the API"
LOADED = "`run`, with the model loaded"
Timings = Iterator[tuple[str, float]]


def starts(
    file: Annotated[Path, typer.Argument(exists=True, dir_okay=False, help="A GGUF file.")],
    ollama: Annotated[str, typer.Option(help="Ollama's program.")] = "ollama",
    rounds: Annotated[int, typer.Option(min=1)] = 3,
    pause: Annotated[float, typer.Option(min=0, help="Seconds of rest after each wait.")] = 6,
) -> None:
    """Time starts and loads beside Ollama."""
    if not shutil.which(ollama):
        raise typer.BadParameter(f"{ollama} is not a program", param_hint="--ollama")
    times: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    print(f"load average before: {os.getloadavg()[0]:.1f}", flush=True)
    for _ in range(rounds):
        with TemporaryDirectory() as directory:
            home = _Home(Path(directory), file.resolve(), pause)
            for server, timings in (("pxd", home.time_pxd()), ("Ollama", home.time_ollama(ollama))):
                for row, seconds in timings:
                    times[row][server].append(seconds)
    print(f"| medians of {rounds} rounds | pxd | Ollama | pxd's speed |\n{'| --- ' * 4}|")
    for row in (FIRST, AFTER_STOP, ON_DEMAND, LOADED):
        ours, theirs = times[row].values()
        cells = (f"{median(s):.2f} s ({min(s):.2f}–{max(s):.2f})" for s in (ours, theirs))
        speed = median(theirs) / median(ours)
        marked = f"{speed:.2f}" if speed >= 1 else f"**{speed:.2f}**"
        print(f"| {' | '.join((row, *cells, marked))} |")


class _Home:
    """An empty home directory, in which one server runs after the other."""

    def __init__(self, directory: Path, file: Path, pause_s: float) -> None:
        self._directory = directory
        self._file = file
        self._pause_s = pause_s
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._ollama_host = f"127.0.0.1:{listener.getsockname()[1]}"
        self._environment = os.environ | {
            "HOME": str(directory),
            "PXD_DATA_DIR": str(directory / "pxd"),
            "PXD_NODE": "",
            "HF_HUB_OFFLINE": "1",
            "PYTHONDONTWRITEBYTECODE": "",
            "OLLAMA_HOST": self._ollama_host,
            "OLLAMA_MODELS": str(directory / "ollama"),
            "OLLAMA_NO_CLOUD": "1",
        }

    def time_pxd(self) -> Timings:
        pxd = (sys.executable, "-m", "pxd")
        name = self._file.stem

        def run(model: object) -> None:
            self._run(*pxd, "run", model, "Hi", "--max-tokens", 1)

        try:
            yield FIRST, self._time(lambda: run(self._file))
            yield LOADED, self._time(lambda: run(name))
            self._time(lambda: self._run(*pxd, "stop", name))
            url = json.loads((self._directory / "pxd/daemon.json").read_bytes())["http"]
            yield ON_DEMAND, self._time(lambda: _generate(url, name))
            self._run(*pxd, "stop")
            yield AFTER_STOP, self._time(lambda: run(name))
        finally:
            self._run(*pxd, "stop", check=False)

    def time_ollama(self, ollama: str) -> Timings:
        modelfile = self._directory / "Modelfile"
        # Ollama's own context would be shorter than pxd's, and it may miscount a VM's cores.
        settings = {"num_predict": 1, "num_thread": count_fast_cores(), "num_ctx": 8192}
        lines = (f"PARAMETER {name} {value}\n" for name, value in settings.items())
        modelfile.write_text(f"FROM {self._file}\n{''.join(lines)}")
        servers: list[subprocess.Popen[bytes]] = []

        def serve_and_run(*, is_first: bool) -> None:
            quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
            servers.append(subprocess.Popen([ollama, "serve"], env=self._environment, **quiet))
            while self._run(ollama, "list", check=False) and servers[-1].poll() is None:
                time.sleep(0.02)
            if is_first:
                self._run(ollama, "create", "m", "-f", modelfile)
            self._run(ollama, "run", "m", "Hi")

        def stop() -> None:
            for server in servers:
                server.terminate()
                server.wait(TIMEOUT_S)

        try:
            yield FIRST, self._time(lambda: serve_and_run(is_first=True))
            yield LOADED, self._time(lambda: self._run(ollama, "run", "m", "Hi"))
            self._time(lambda: self._run(ollama, "stop", "m"))
            yield ON_DEMAND, self._time(lambda: _generate(f"http://{self._ollama_host}", "m"))
            stop()
            yield AFTER_STOP, self._time(lambda: serve_and_run(is_first=False))
        finally:
            stop()

    def _time(self, action: Callable[[], object]) -> float:
        began = time.monotonic()
        action()
        seconds = time.monotonic() - began
        time.sleep(self._pause_s)  # Work that follows a load must not slow the next row.
        return seconds

    def _run(self, *command: object, check: bool = True) -> int:
        words = [*map(str, command)]
        done = subprocess.run(
            words,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        if check and done.returncode:
            raise BenchError(f"`{' '.join(words)}` fails: {done.stderr.strip()}")
        return done.returncode


def _generate(url: str, model: str) -> None:
    body = {"model": model, "prompt": "Hi", "stream": False, "options": {"num_predict": 1}}
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"{url}/api/generate", json.dumps(body).encode(), headers)
    # Without a proxy, whatever the environment says.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(request, timeout=TIMEOUT_S) as response:
        response.read()
