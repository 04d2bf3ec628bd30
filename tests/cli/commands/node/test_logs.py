"""`pxd logs`, `pxd events` and `pxd restart` where no node runs; `tests/e2e/` has the rest."""

import json
from pathlib import Path

import msgspec
import pytest

from pxd.admin.status.events import EventHistory
from pxd.api_types.events import Event
from pxd.machine.process import self_restart
from tests.cli.tools import pxd


def test_logs_reads_the_file_without_a_node_and_replaces_control_codes(
    default_instance: Path,
) -> None:
    assert "pxd.log does not exist" in pxd("logs").stderr
    (default_instance / "pxd.log").write_bytes(b"one\ntwo \x1b[2J\r\xff\nthree\n")
    (default_instance / "config.toml").write_text('name = "anna"')
    for node in ((), ("anna",)):
        result = pxd("logs", "-n", "2", *node)
        assert (result.exit_code, result.stdout) == (0, "two \ufffd[2J\ufffd\ufffd\nthree\n")
        assert "pxd is not running here;" in result.stderr
    assert "Start it: `pxd start" in pxd("logs", "ben").stderr


def test_events_reads_the_saved_history_without_a_node(default_instance: Path) -> None:
    assert pxd("events").exit_code == 1
    history = EventHistory((Event(at=1e9, kind="died", nodes={"b": "ben\x1b"}),))
    (default_instance / "events.json").write_bytes(msgspec.json.encode(history))
    assert pxd("events").stdout.endswith("  ben\ufffd went offline\n")
    [event] = json.loads(pxd("events", "--json").stdout)["events"]
    assert (event["at"], event["kind"]) == (1e9, "died")


def test_a_restart_without_a_node_says_how_to_start_one(default_instance: Path) -> None:
    result = pxd("restart", "--data-dir", str(default_instance))
    assert result.exit_code == 1
    assert "Start it: `pxd start" in result.stderr


def test_restart_dry_run_reports_overridden_options_and_invalid_config(
    default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check(config: str) -> tuple[int, str]:
        (default_instance / "config.toml").write_text(config)
        monkeypatch.setenv(self_restart.RESTART_MODE_VAR, self_restart.DRY_RUN)
        # The model was chosen at the first start, and its files may be gone since.
        result = pxd("start", "--max-layers=4", "--priority=1", "--model=/gone")
        return result.exit_code, result.output

    assert check("max-layers = 3\npriority = 1\nrelay = true") == (0, "max-layers\n")
    assert check("max-layer = 3")[0] == 2
    assert "cannot use the certificate" in check('tls-cert = "/gone.pem"')[1]
