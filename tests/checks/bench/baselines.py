"""What pxd is compared with: `mlx_lm.server`, alone or pipelined by `mlx.launch`.

MLX's ranks busy-wait when idle, so a baseline is frozen while it is not measured.
`mlx.launch` itself polls all the time, and stays frozen: that is not what is to be compared.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx

from tests.checks.bench.client import Client, Prompts, Result
from tests.support.processes import Program, free_port, memory_of

LAUNCH = "mlx.launch"
BIN = Path(sys.executable).parent
ENVIRONMENT = {"HF_HUB_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"}


class Baseline:
    def __init__(self, program: Program, port: int, *, launched: bool) -> None:
        """`launched` says that the servers are children of `program`."""
        self._program = program
        self._launched = launched
        self._url = f"http://127.0.0.1:{port}"
        self._client = Client(self._url)

    def wait(self) -> None:
        self._program.wait_for(lambda: is_healthy(self._url), "starting")
        self._program.freeze()

    def generate(self, prompts: Prompts, tokens: int) -> Result:
        self._program.thaw(launched_only=self._launched)
        try:
            return self._client.generate(prompts, tokens)
        finally:
            self._program.freeze()

    def memory(self) -> float:
        """The proportional set size of all its processes, in MiB."""
        return sum(memory_of(process).proportional for process in self._program.family())


def is_healthy(url: str) -> bool | None:
    """For `Program.wait_for`."""
    try:
        return httpx.get(f"{url}/health", timeout=5).status_code == 200 or None
    except httpx.TransportError:
        return None


@contextmanager
def mlx_server(model: Path, root: Path) -> Iterator[Baseline]:
    port = free_port()
    with _baseline("mlx_lm.server", _server(model, port), root, port) as baseline:
        yield baseline


@contextmanager
def mlx_launch(model: Path, root: Path, ranks: int = 2) -> Iterator[Baseline]:
    """`ranks` processes, each with some of the layers."""
    port = free_port()
    command = [sys.executable, str(BIN / LAUNCH), "--backend", "ring", "-n", str(ranks)]
    command += ["-p", str(_ring_port(ranks)), "--", *_server(model, port), "--pipeline"]
    with _baseline(LAUNCH, command, root, port) as baseline:
        yield baseline


def _server(model: Path, port: int) -> list[str]:
    server = [str(BIN / "mlx_lm.server"), "--model", str(model), "--port", str(port)]
    return [*server, "--log-level", "WARNING"]


def _ring_port(ranks: int) -> int:
    # One for each rank, in a row, so not too near the end.
    while (port := free_port()) > 65535 - ranks:
        continue
    return port


@contextmanager
def _baseline(name: str, command: list[str], root: Path, port: int) -> Iterator[Baseline]:
    program = Program(name, command, root / f"{name}.log", environment=ENVIRONMENT)
    try:
        baseline = Baseline(program, port, launched=name == LAUNCH)
        baseline.wait()
        yield baseline
    finally:
        program.stop()
