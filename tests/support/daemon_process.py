"""Starts a real daemon. Tests, benchmarks and fault injection all do that here."""

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.processes import Program

PXD = (sys.executable, "-m", "pxd")
ON_LOOPBACK = ("--no-mdns", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0")


class DaemonProcess(Program):
    """One run of `pxd start`. `pxd` is the command before that word, and `join` a ticket."""

    def __init__(
        self,
        name: str,
        data_dir: Path,
        log: Path,
        options: Sequence[str],
        *,
        pxd: Sequence[str] = PXD,
        join: str | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self._address_file = data_dir / "daemon.json"
        self._earlier_token = self._read_address().get("token")
        # With `--join` it would start anew, to hide the ticket.
        environment = {**(environment or {}), **({"PXD_JOIN": join} if join else {})}
        command = [*pxd, "start", "--name", name, "--data-dir", str(data_dir), *options]
        super().__init__(name, command, log, environment=environment, appends=True)

    def wait_for_url(self) -> str:
        """Raises `BenchError` if the daemon has ended, or does not come up."""

        def read_url() -> str | None:
            address = self._read_address()
            is_own = self.running and address.get("token") != self._earlier_token
            return address.get("http") if is_own else None

        return self.wait_for(read_url, "starting")

    def _read_address(self) -> dict[str, str]:
        try:
            return dict(json.loads(self._address_file.read_text()))
        except (FileNotFoundError, json.JSONDecodeError):
            return {}
