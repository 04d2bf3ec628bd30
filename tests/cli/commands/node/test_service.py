"""`pxd service`: the commands. The service manager is a stand-in."""

import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from pxd.cli.commands.node import service, start_options
from pxd.cluster.model_choice import ModelChoice
from pxd.identity import Ticket
from tests.api.fakes import LiveServer
from tests.cli.tools import pxd, write_daemon_file

TICKET = str(Ticket(bytes(range(32)), ("/ip4/192.0.2.1/tcp/8471",)))


class FakeManager:
    log_command = "journalctl"

    def __init__(self, definition: Path) -> None:
        self.definition = definition
        self.command: Sequence[str] = ()
        self.ticket: str | None = None
        self.starts: Callable[[], None] = lambda: None

    def install(
        self, command: Sequence[str], ticket: str | None, before_start: Callable[[], None]
    ) -> str:
        self.definition.touch()
        before_start()
        self.starts()
        self.command, self.ticket = command, ticket
        return "It runs only while you are logged in."

    def restart(self) -> None:
        self.starts()

    def uninstall(self) -> None:
        self.definition.unlink()

    def pid(self) -> int | None:
        return 4711 if self.command else None


@pytest.fixture
def manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeManager:
    fake = FakeManager(tmp_path / "definition")
    monkeypatch.setattr(service, "service_manager", lambda: fake)
    monkeypatch.setattr(service.os, "getuid", lambda: 1000)
    return fake


def test_a_service_from_its_first_to_its_last_day(
    manager: FakeManager, default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = pxd("service", "status")
    assert result.exit_code == 1
    assert "`pxd service install`" in result.stderr

    monkeypatch.setenv("PXD_JOIN", TICKET)
    result = pxd("service", "install", "--memory", "8", "--no-mdns")
    assert result.exit_code == 0, result.output
    assert "while you are logged in" in result.stdout
    assert TICKET not in result.output
    assert manager.ticket == TICKET
    assert manager.command == [
        str(Path(sys.executable).with_name("pxd")),
        "start",
        f"--data-dir={default_instance}",
        "--memory=8.0",
        "--no-mdns",
    ]
    assert "process 4711" in pxd("service", "status").stdout
    assert pxd("service", "uninstall").exit_code == 0
    assert not manager.definition.exists()


def test_a_model_is_chosen_once_and_not_whenever_the_service_starts(
    server: LiveServer, manager: FakeManager, default_instance: Path
) -> None:
    manager.starts = lambda: write_daemon_file(default_instance, server.url)
    server.daemon.served_models.choice = ModelChoice(("other",))
    result = pxd("service", "install", "--model", "demo")
    assert result.exit_code == 0, result.output
    assert server.daemon.served_models.choice.names == ("demo",)
    assert "demo is loaded" in result.stdout
    assert manager.command[1:] == ["start", f"--data-dir={default_instance}"]


def test_restart_starts_a_service_that_is_stopped(
    manager: FakeManager, default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PXD_DATA_DIR")
    monkeypatch.setattr("pxd.cli.find_daemon.default_data_dir", lambda: default_instance)
    monkeypatch.setattr("pxd.cli.autostart.service_manager", lambda: manager)
    assert "pxd is not running" in pxd("restart").stderr
    manager.definition.touch()
    manager.starts = lambda: write_daemon_file(default_instance, "http://127.0.0.1:1")
    assert pxd("restart").stdout == "Started the service.\n"


def test_a_service_starts_the_single_file_and_not_what_it_unpacked(
    manager: FakeManager, default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(start_options, "SINGLE_FILE", "/usr/local/bin/pxd")
    assert pxd("service", "install").exit_code == 0
    assert manager.command[:2] == ["/usr/local/bin/pxd", "start"]


def test_the_service_takes_over_from_a_running_node(
    manager: FakeManager, default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[object] = []
    monkeypatch.setattr(service, "stop_and_wait", lambda _, data_dir: steps.append(data_dir))
    manager.starts = lambda: steps.append("start")
    write_daemon_file(default_instance, "http://127.0.0.1:1")
    assert pxd("service", "install").exit_code == 0
    assert steps == [default_instance, "start"]


def test_bad_options_are_refused_before_anything_is_installed(manager: FakeManager) -> None:
    assert pxd("service", "install", "--memory", "much").exit_code == 2
    assert not manager.definition.exists()
