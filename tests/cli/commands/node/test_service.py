"""`pxd service`: the commands. The service manager is a stand-in."""

import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from pxd.cli.commands.node import service, service_managers, start_options
from pxd.cli.commands.node.config_file import read_config
from pxd.cli.options import CommandError
from pxd.cluster.model_choice import ModelChoice
from pxd.identity import Ticket
from pxd.machine import folder_privacy
from pxd.settings import DataFiles
from pxd.store.disk.disk import Disk
from pxd.store.importers.local import import_path
from tests.api.fakes import LiveServer
from tests.cli.tools import pxd, write_daemon_file
from tests.models.gguf_files import write_gguf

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

    def read_command(self) -> list[str]:
        return list(self.command)

    def start(self) -> None:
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


def test_service_install_status_and_uninstall_drive_the_service_manager(
    server: LiveServer,
    manager: FakeManager,
    default_instance: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    result = pxd("service", "status")
    assert result.exit_code == 1
    assert "`pxd service install`" in result.stderr

    monkeypatch.setenv("PXD_JOIN", TICKET)
    manager.starts = lambda: write_daemon_file(default_instance, server.url)
    result = pxd("service", "install", "--memory", "8", "--no-mdns")
    assert result.exit_code == 0, result.output
    assert "while you are logged in" in result.stdout
    assert "Joined the cluster with" in result.stdout
    assert TICKET not in result.output
    assert manager.ticket == TICKET
    assert manager.command == [
        str(Path(sys.executable).with_name("pxd")),
        "start",
        f"--data-dir={default_instance}",
    ]
    assert read_config(default_instance) == {"memory": 8, "mdns": False}
    assert "process 4711" in pxd("service", "status").stdout
    assert pxd("service", "uninstall").exit_code == 0
    assert not manager.definition.exists()


def test_options_of_an_old_unit_are_kept_and_those_of_a_failed_install_are_not(
    manager: FakeManager, default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(default_instance))
    monkeypatch.setattr(service_managers, "_run", Mock())
    systemd = service_managers.Systemd()
    monkeypatch.setattr(service, "service_manager", lambda: systemd)
    disk = '/my "5%h" $disk'
    systemd.install(["pxd", "start", "--memory=0.0", f"--models-dir={disk}", "--no-mdns"], None)
    assert "--memory 0" in pxd("service", "install", "--layers", "1-2").stderr
    assert pxd("service", "install", "--name", "studio").exit_code == 0
    assert systemd.read_command()[1:] == ["start", f"--data-dir={default_instance}"]
    monkeypatch.setattr(systemd, "_launch", Mock(side_effect=CommandError("did not start")))
    assert pxd("service", "install", "--name", "other", "--relay").exit_code == 1
    saved = {"memory": 0, "models_dir": disk, "mdns": False, "name": "studio"}
    assert read_config(default_instance) == saved

    variables = default_instance / "pxd/pxd.env"
    variables.parent.mkdir()
    variables.write_text(f"HF_HOME=/mine\nPXD_JOIN={TICKET}\n")
    assert pxd("service", "uninstall").exit_code == 0
    assert variables.read_text() == "HF_HOME=/mine\n"


def test_install_pins_the_model_but_omits_it_from_the_service_command(
    server: LiveServer, manager: FakeManager, default_instance: Path
) -> None:
    manager.starts = lambda: write_daemon_file(default_instance, server.url)
    server.daemon.served_models.choice = ModelChoice(("other",))
    result = pxd("service", "install", "--model", "demo")
    assert result.exit_code == 0, result.output
    assert server.daemon.served_models.choice.names == ("demo",)
    assert "demo is loaded" in result.stdout
    assert manager.command[1:] == ["start", f"--data-dir={default_instance}"]


def test_install_on_a_mac_warns_of_models_that_need_full_disk_access(
    manager: FakeManager, default_instance: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (service, folder_privacy):
        monkeypatch.setattr(module, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setenv("HOME", str(tmp_path))

    def install(*options: str) -> str:
        result = pxd("service", "install", *options)
        assert result.exit_code == 0, result.output
        return " ".join(result.stderr.split())

    assert install() == ""
    disk = Disk(DataFiles(default_instance).store)
    (disk.root / "manifests").mkdir(parents=True)
    imported = import_path(write_gguf(tmp_path / "Downloads/a.gguf"), disk.hasher)
    disk.add(imported)
    disk.fill(imported)
    assert "/Downloads, where" in install()
    warning = install("--models-dir", "/Volumes/SSD/models")
    assert "/Volumes/SSD, where" in warning
    assert "Full Disk Access" in warning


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


def test_service_command_is_the_single_file_executable_if_there_is_one(
    manager: FakeManager, default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(start_options, "SINGLE_FILE", "/usr/local/bin/pxd")
    assert pxd("service", "install").exit_code == 0
    assert manager.command[:2] == ["/usr/local/bin/pxd", "start"]


def test_install_stops_a_running_node_before_starting_the_service(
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
