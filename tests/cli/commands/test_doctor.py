"""`pxd doctor`: what is shown, exit codes, and what happens without a daemon that answers."""

import json
import os
import socket
from pathlib import Path

import msgspec
import pytest

from pxd.cli import http_client
from pxd.cli.commands import doctor
from pxd.doctor.findings import DoctorReport, Finding, problem, warning
from tests.api.fakes import LiveServer, report
from tests.cli.tools import pxd, release_lock, run, write_daemon_file

BLOCKED = problem(
    "reach",
    "ben cannot connect to this machine on port 8471: no answer",
    "open TCP 8471:\nsudo ufw allow 8471/tcp",
    ("from ben: 10.0.0.1 (eth0) no answer",),
)


@pytest.fixture
def alone(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Path, Finding, bool]]:
    """The examinations made without a daemon; they take no time here."""
    made: list[tuple[Path, Finding, bool]] = []

    def fake(data_dir: Path, first: Finding, *, silent: bool = False) -> DoctorReport:
        made.append((data_dir, first, silent))
        return msgspec.structs.replace(report(), daemon=False, healthy=False, findings=(first,))

    monkeypatch.setattr(doctor, "_examine_without_daemon", fake)
    return made


@pytest.fixture
def server(server: LiveServer, default_instance: Path) -> LiveServer:
    """With the token, which is asked for, where the default instance has it."""
    write_daemon_file(default_instance, server.url)
    return server


def test_healthy_report_prints_no_problems_found_and_exits_0(server: LiveServer) -> None:
    result = pxd("doctor", "--node", server.url)
    assert result.exit_code == 0
    assert result.stdout.splitlines() == [
        "pxd doctor  anna  pxd 0.1.0",
        "",
        "· links: ben over 5 ms away",
        "           ben: 7.10 ms",
        "           → a cable helps most",
        "",
        "no problems found  1.2 s",
        "`--json` shows 1 more finding.",
    ]


def test_problem_is_printed_with_its_remedy_and_exits_1(server: LiveServer) -> None:
    slow = warning("clock", "the clock of ben is 7 s ahead", "fix the wrong clock")
    server.daemon.examined = report(BLOCKED, slow)
    result = pxd("doctor", "--node", server.url)
    assert result.exit_code == 1
    lines = result.stdout.splitlines()
    at = lines.index("✗ reach: ben cannot connect to this machine on port 8471: no answer")
    assert [line.strip() for line in lines[at + 1 : at + 4]] == [
        "from ben: 10.0.0.1 (eth0) no answer",
        "→ open TCP 8471:",
        "sudo ufw allow 8471/tcp",
    ]
    assert lines[at + 4].startswith("! clock")
    assert lines[-2].startswith("1 problem, 1 warning")


def test_warnings_alone_are_no_failure(server: LiveServer) -> None:
    server.daemon.examined = report(warning("clock", "wrong", "mend it"))
    result = pxd("doctor", "--node", server.url)
    assert result.exit_code == 0
    assert "1 warning " in result.stdout


def test_json_option_prints_the_full_report(server: LiveServer) -> None:
    server.daemon.examined = report(BLOCKED)
    result = pxd("doctor", "--json")
    assert result.exit_code == 1
    content = json.loads(result.stdout)
    assert content["healthy"] is False
    assert msgspec.convert(content, DoctorReport) == server.daemon.examined


def test_control_characters_in_findings_are_not_printed(server: LiveServer) -> None:
    server.daemon.examined = report(warning("version", "evil\x1b[2Jnode", "look\x07", ("a\tb\r",)))
    result = pxd("doctor", "--node", server.url)
    assert not {"\x1b", "\x07", "\r", "\t"} & set(result.stdout)


def test_ascii_pipe_gets_ascii_symbols_and_no_color(server: LiveServer) -> None:
    server.daemon.examined = report(BLOCKED)
    result = run("doctor", "--node", server.url, PYTHONIOENCODING="ascii")
    assert result.returncode == 1
    assert "X reach: ben cannot" in result.stdout
    assert "-> open TCP 8471:" in result.stdout
    assert "\x1b" not in result.stdout
    assert result.stderr == ""


def test_without_a_daemon_checks_locally_and_suggests_pxd_start(
    alone: list[tuple[Path, Finding, bool]], default_instance: Path
) -> None:
    result = pxd("doctor")
    assert result.exit_code == 1
    assert "checked only this machine" in result.stdout
    [(directory, first, silent)] = alone
    assert (directory, silent) == (default_instance, False)
    assert first.level == "problem"
    assert f"pxd start --data-dir {default_instance}" in first.remedy.splitlines()


def test_dead_daemon_is_reported_as_exited_unexpectedly(
    alone: list[tuple[Path, Finding, bool]], tmp_path: Path
) -> None:
    write_daemon_file(tmp_path / "anna", "http://127.0.0.1:1")
    release_lock(tmp_path / "anna")
    assert pxd("doctor", "--data-dir", str(tmp_path / "anna")).exit_code == 1
    [(directory, first, _)] = alone
    assert directory == tmp_path / "anna"
    assert "exited unexpectedly" in first.text


def test_unresponsive_daemon_is_reported_with_a_kill_command(
    alone: list[tuple[Path, Finding, bool]],
    default_instance: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http_client, "CONTROL_TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as mute:
        write_daemon_file(default_instance, f"http://127.0.0.1:{mute.getsockname()[1]}")
        assert pxd("doctor").exit_code == 1
    [(_, first, silent)] = alone
    assert silent
    assert f"process {os.getpid()}) is running but does not respond" in first.text
    assert f"kill {os.getpid()}" in first.remedy.splitlines()


def test_node_option_for_another_daemon_says_to_run_doctor_there(
    server: LiveServer, alone: list[object]
) -> None:
    result = pxd("doctor", "--node", "http://127.0.0.1:1")
    assert result.exit_code == 1
    assert "on its machine" in result.stderr
    assert not alone


def test_stale_control_token_exits_1_without_a_report(
    server: LiveServer, default_instance: Path
) -> None:
    write_daemon_file(default_instance, server.url, token="of another incarnation")
    result = pxd("doctor", "--node", server.url)
    assert (result.exit_code, result.stdout) == (1, "")
    assert "does not hold the token" in result.stderr


@pytest.mark.slow
def test_real_checks_without_a_daemon_report_not_running_first(default_instance: Path) -> None:
    """The machine is whatever it is; the order and the cause are not."""
    result = run("doctor", "--json", PXD_DATA_DIR=str(default_instance))
    assert result.returncode == 1, result.stderr
    findings = json.loads(result.stdout)["findings"]
    assert findings[0]["check"] == "node"
    assert "pxd is not running" in findings[0]["text"]
    assert {"firewall", "multicast", "disk", "engine"} <= {each["check"] for each in findings}
