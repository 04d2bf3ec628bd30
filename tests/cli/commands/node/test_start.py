"""`pxd start`: its options, its welcome, its log and its exit codes. The daemon is a stand-in."""

import logging
import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.cli.commands.models.options import resolve_model_path
from pxd.cli.commands.node.start_options import build_settings
from pxd.identity import IdentityError, Ticket
from pxd.machine.process import log_output, self_restart
from pxd.settings import Settings, StartupError, ensure_usable_home
from tests.cli.commands.node.fake_node import FakeNode
from tests.cli.tools import pxd, run

pytestmark = pytest.mark.slow

TICKET = str(Ticket(bytes(range(32)), ("/ip4/192.0.2.1/tcp/8471",)))


def test_every_option_becomes_a_setting(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    result = pxd(
        *("start", "--model", str(tmp_path), "--join", TICKET, "--data-dir", str(tmp_path)),
        *("--http", "127.0.0.1:0", "--listen", "[::]:9000", "--name", "ben", "--memory", "7.5"),
        *("--max-layers", "4", "--kv-offload", "20", "--priority", "-5", "--no-mdns", "--relay"),
        *("--leave-timeout", "5"),
        *("--speculate", "off", "--executor", "sglang"),
        "--log-requests",
        *("--open", "--known-hosts", "pxd", "--cors", "*", "--fetch-images"),
        *("--tls-cert", "cert.pem", "--tls-key", "key.pem"),
    )
    assert result.exit_code == 0, result.output
    assert node.settings == Settings(
        data_dir=tmp_path,
        name="ben",
        model=str(tmp_path),
        join=TICKET,
        http="127.0.0.1:0",
        listen="[::]:9000",
        memory=7.5,
        max_layers=4,
        kv_offload=20.0,
        leave_timeout=5.0,
        speculate="off",
        executor="sglang",
        priority=-5,
        mdns=False,
        relay=True,
        log_requests=True,
        open=True,
        known_hosts="pxd",
        cors="*",
        fetch_images=True,
        tls_cert=str(tmp_path / "cert.pem"),
        tls_key=str(tmp_path / "key.pem"),
    )


def test_start_without_options_uses_defaults_and_the_environment(
    node: FakeNode, default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PXD_JOIN", TICKET)
    assert pxd("start").exit_code == 0
    assert node.settings is not None
    assert node.settings.data_dir == default_instance
    assert node.settings.join == TICKET
    assert node.settings.name
    assert node.settings.mdns
    assert not node.settings.relay
    assert node.settings.executor == "auto"
    assert (node.settings.http, node.settings.listen, node.settings.model) == (None, None, None)


def test_start_prints_the_api_url_and_next_commands(node: FakeNode, default_instance: Path) -> None:
    output = pxd("start", "--name", "anna").stdout
    assert "is running on anna" in output
    assert "http://127.0.0.1:8470/v1" in output
    assert f"pxd status --data-dir {default_instance}" in output
    assert "demo, a tiny" in output
    assert "pxd run qwen3:8b" in output
    spaced = pxd("start", "--data-dir", f"{default_instance}/my node").stdout
    assert f"pxd invite --data-dir '{default_instance}/my node'" in spaced


def test_the_last_line_of_a_crash_names_its_cause(node: FakeNode) -> None:
    node.failure = ExceptionGroup("tasks", [ExceptionGroup("tasks", [KeyError("ben")])])
    result = pxd("start")
    assert result.exit_code == 1
    assert "Traceback" in result.stderr
    assert result.stderr.endswith("this is a bug: KeyError: 'ben'\n")


_SHOW_ITSELF = """
import os, sys
from pxd.machine.process import log_output
from pxd.cli import main
def show(*_): sys.exit(" ".join(sys.orig_argv) + "|" + os.environ.get("PXD_JOIN", "no ticket"))
log_output.set_up = show
main.main()
"""


@pytest.mark.parametrize("given", [("--join", TICKET), (f"--join={TICKET}",)])
def test_the_process_list_does_not_show_the_ticket(given: tuple[str, ...]) -> None:
    command = [sys.executable, "-c", _SHOW_ITSELF, "start", *given, "--name", "anna"]
    shown = subprocess.run(command, capture_output=True, text=True, timeout=300).stderr
    assert shown.endswith(" start --name anna|no ticket\n")


_NOBODY = """
import pwd, sys
def getpwuid(number): raise KeyError(number)
pwd.getpwuid = getpwuid
from pxd.cli.main import main
main()
"""


@pytest.mark.parametrize("command", ["start", "status", "run demo hi", "doctor", "ticket", "stop"])
def test_commands_without_a_home_directory_ask_for_a_data_directory(command: str) -> None:
    kept = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
    result = subprocess.run(
        [sys.executable, "-c", _NOBODY, *command.split()],
        capture_output=True,
        text=True,
        timeout=300,
        env=kept,
    )
    assert result.returncode == 1
    assert result.stderr.startswith("pxd: this user has no home directory: name a data directory")
    assert result.stderr.count("\n") == 1


@pytest.mark.parametrize("home", ["/nowhere", "relative", "/dev/null"])
def test_caches_go_below_the_data_directory_where_there_is_no_home(
    home: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    ensure_usable_home(tmp_path / "data")
    assert os.environ["HOME"] == str(tmp_path)
    monkeypatch.setenv("HOME", home)
    ensure_usable_home(tmp_path / "data")
    assert os.environ["HOME"] == str(tmp_path / "data")


@pytest.mark.parametrize("error", [StartupError, IdentityError])
def test_startup_and_identity_errors_print_one_line_and_exit_1(
    node: FakeNode, error: type[Exception]
) -> None:
    node.failure = error("the port is taken; choose another")
    result = pxd("start")
    assert result.exit_code == 1
    assert result.stderr == "pxd: the port is taken; choose another\n"


def test_ctrl_c_during_startup_exits_130(node: FakeNode) -> None:
    node.failure = KeyboardInterrupt()
    assert pxd("start").exit_code == 130


@pytest.mark.parametrize(
    ("option", "value", "reason"),
    [
        ("--join", "pxd1nonsense", "not a pxd ticket"),
        ("--join", "", "not a pxd ticket"),
        ("--http", "84700", "not HOST:PORT"),
        ("--http", "127.0.0.1:x", "not HOST:PORT"),
        ("--listen", "[::1]:70000", "not HOST:PORT"),
        ("--kv-offload", "2e6", "not between"),
        ("--kv-offload", "inf", "not a size"),
        ("--leave-timeout", "-1", "not a duration"),
        ("--leave-timeout", "3601", "not between"),
        ("--leave-timeout", "nan", "not a duration"),
        ("--memory", "2e6", "not between"),
        ("--max-requests", "0", "not between"),
        ("--memory", "-1", "not a size"),
        ("--memory", "nan", "not a size"),
        ("--max-layers", "0", "not between"),
        ("--tp", "0", "not between 1 and 8"),
        ("--priority", "1001", "not between -1000 and 1000"),
        ("--name", "", "1 to 64"),
        ("--name", "a\x1b[31m", "1 to 64"),
        ("--name", "x" * 65, "1 to 64"),
        ("--model", "./nowhere", "no such directory"),
        ("--model", "", "no such directory"),
    ],
)
def test_start_with_invalid_option_value_exits_2_with_a_one_line_error(
    node: FakeNode, option: str, value: str, reason: str
) -> None:
    result = pxd("start", option, value)
    assert result.exit_code == 2
    assert result.stderr.startswith(f"pxd: {option}: ")
    assert reason in result.stderr
    assert result.stderr.count("\n") == 1
    assert node.settings is None


def test_bad_option_in_a_subprocess_exits_2_without_a_traceback() -> None:
    result = run("start", "--join", "nonsense")
    assert result.returncode == 2
    assert result.stderr.count("\n") == 1
    assert "Traceback" not in result.stderr


def test_resolve_model_path_makes_local_paths_absolute_and_keeps_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "org" / "name").mkdir(parents=True)
    (tmp_path / "demo").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert resolve_model_path("demo") == "demo"
    assert resolve_model_path("./demo") == str(tmp_path / "demo")
    assert resolve_model_path("org/name") == str(tmp_path / "org" / "name")
    assert resolve_model_path("~/org") == str(tmp_path / "org")
    file = tmp_path / "org" / "tiny.gguf"
    file.touch()
    assert resolve_model_path("org/tiny.gguf") == resolve_model_path("org") == str(file)
    assert resolve_model_path("Qwen/Qwen3-8B") == "Qwen/Qwen3-8B"
    with pytest.raises(ValueError, match="no such directory"):
        resolve_model_path("~/nowhere")


def test_a_relative_data_dir_becomes_absolute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert build_settings(data_dir=Path("here")).data_dir == tmp_path / "here"


def test_relative_paths_keep_their_meaning_in_a_restart_without_the_folder(
    node, tmp_path, monkeypatch
):
    folder = tmp_path / "branch"
    folder.mkdir()
    (tmp_path / "live.pem").symlink_to("january.pem")
    monkeypatch.chdir(folder)
    monkeypatch.setenv("HF_HOME", "../hub")
    monkeypatch.setenv("PXD_MODELS_DIR", "../models")
    arguments = ["start", "--data-dir", "../data", "--tls-cert=../live.pem"]
    sys.argv = ["../bin/pxd", *arguments]
    sys.orig_argv = ["python", *sys.argv]
    assert pxd(*arguments).exit_code == 0
    first = node.settings
    assert (first.data_dir, first.tls_cert) == (tmp_path / "data", str(tmp_path / "live.pem"))
    assert (os.getcwd(), os.environ["HF_HOME"]) == ("/", str(tmp_path / "hub"))
    folder.rmdir()
    command = self_restart.build_command()
    assert command[1] == str(tmp_path / "bin/pxd")
    assert pxd(*command[2:]).exit_code == 0
    assert node.settings == first
    assert self_restart.build_command() == command, "it does not grow"


@pytest.mark.parametrize("name", ["state.json", "events.json", "config.toml", "usage"])
def test_files_of_another_account_are_named(node, default_instance, monkeypatch, name):
    closed = default_instance / name
    closed.touch()
    access = os.access
    monkeypatch.setattr(os, "getuid", lambda: closed.stat().st_uid + 1)
    monkeypatch.setattr(os, "access", lambda path, mode: path != closed and access(path, mode))
    result = pxd("start")
    assert (result.exit_code, node.settings) == (1, None)
    assert f"{closed} belongs to the account" in result.stderr
    assert "sudo chown -R" in result.stderr


def record(message: str, *arguments: object) -> logging.LogRecord:
    return logging.LogRecord("pxd.p2p", logging.WARNING, "f", 1, message, arguments, None)


def test_text_formatter_escapes_newlines_and_control_characters() -> None:
    line = log_output.TextFormatter().format(record("refused %s", "ben\n2026 ERROR forged\x1b[2J"))
    assert line.endswith(r"WARNING pxd.p2p: refused ben\n2026 ERROR forged\x1b[2J")


@given(st.text())
def test_text_formatter_logs_any_message_as_one_line(text: str) -> None:
    assert len(log_output.TextFormatter().format(record("%s", text)).splitlines()) == 1


def test_debug_log_has_pxd_debug_but_only_warnings_of_libraries() -> None:
    script = (
        "import logging, warnings; from pxd.machine.process import log_output\n"
        "log_output.set_up('debug')\n"
        "logging.getLogger('pxd.node').debug('up'); logging.getLogger('libp2p').info('chatter')\n"
        "logging.getLogger('libp2p').warning('trouble'); warnings.warn('old')\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=300
    )
    assert result.stdout == ""
    assert [line.split()[3].rstrip(":") for line in result.stderr.splitlines()] == [
        "pxd.node",
        "libp2p",
        "py.warnings",
    ]


@pytest.mark.parametrize("command", ["start", "start --detach", "config name ben"])
def test_a_directory_in_a_newer_format_is_refused_and_left_alone(
    node: FakeNode, tmp_path: Path, command: str
) -> None:
    (root := tmp_path / "data").mkdir()
    (root / "format").write_text("2\n")
    result = pxd(*command.split(), "--data-dir", str(root))
    assert result.exit_code == 1
    assert "is in format 2, from a newer pxd" in " ".join(result.output.split())
    assert node.settings is None
    assert [path.name for path in root.iterdir()] == ["format"]


def test_data_format_file_is_written_only_after_a_successful_start(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.cli.commands.node.data_format.DATA_FORMAT", 2)
    node.failure = StartupError("a port is taken")
    assert pxd("start", "--data-dir", str(tmp_path)).exit_code == 1
    assert not (tmp_path / "format").exists()
    node.failure = None
    assert pxd("start", "--data-dir", str(tmp_path)).exit_code == 0
    assert (tmp_path / "format").read_text() == "2\n"
