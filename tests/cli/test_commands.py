"""status, ticket, stop, version and help, against a served fake daemon."""

import json
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import typer
from msgspec.structs import replace
from rich.text import Text

import pxd as package
from pxd.admin.status.recommendations import recommend
from pxd.api_types.search import Recommendation
from pxd.api_types.status import EssentialNode
from pxd.api_types.stored import LocalModelView
from pxd.cli.commands.node import shutdown_watch
from pxd.cli.commands.node import stop as stop_module
from pxd.cli.main import app
from pxd.cluster.records import ShutdownWait
from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.planning.machines import CPU, find_machine
from tests.admin.status.machines import machine
from tests.api.fakes import (
    DEADLINE_S,
    TICKET,
    FakeDaemon,
    LiveServer,
    live_server,
    node,
    serving_status,
)
from tests.serving.views import Member

from .tools import command, pxd, run, write_daemon_file

pytestmark = pytest.mark.slow


def test_status_prints_the_pipeline_with_layer_ranges(server: LiveServer) -> None:
    result = pxd("status", "--node", server.url)
    assert result.exit_code == 0
    assert "anna 1–3 → ben 4–6 → carl 7–8" in result.stdout


def test_status_json_prints_the_full_cluster_status(
    server: LiveServer, default_instance: Path
) -> None:
    write_daemon_file(default_instance, server.url)
    result = pxd("status", "--json")
    assert result.exit_code == 0
    content = json.loads(result.stdout)
    assert content == json.loads(msgspec.json.encode(server.daemon.status()))
    assert {"self", "leader", "term", "epoch", "nodes", "models"} <= content.keys()


def test_list_shows_other_programs_models_to_the_owner(
    server: LiveServer, default_instance: Path
) -> None:
    write_daemon_file(default_instance, server.url)
    model = LocalModelView(name="big-Q8_0", program="LM Studio", format="GGUF", size=1 << 30)
    server.daemon.other_programs_models = [model]
    assert "big-Q8_0 1.0 GiB GGUF LM Studio" in " ".join(pxd("list").stdout.split())
    assert "big-Q8_0" not in pxd("list", "demo").stdout
    as_guest = pxd("list", "--node", server.url)
    assert as_guest.exit_code == 0
    assert "big-Q8_0" not in as_guest.stdout


@pytest.mark.parametrize("arguments", [["list"], ["open", "--url", "https://anna.example"]])
def test_list_and_open_start_a_node(
    server: LiveServer,
    default_instance: Path,
    monkeypatch: pytest.MonkeyPatch,
    arguments: list[str],
) -> None:
    def start_detached(*_: object) -> bool:
        write_daemon_file(default_instance, server.url)
        return True

    monkeypatch.setattr("pxd.cli.autostart.start_detached", start_detached)
    result = pxd(*arguments)
    assert result.exit_code == 0
    assert "Started pxd" in result.stderr


def test_a_command_starts_the_service_if_there_is_one(
    server: LiveServer, default_instance: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Service:
        definition = tmp_path

        def start(self) -> None:
            write_daemon_file(default_instance, server.url)

    monkeypatch.delenv("PXD_DATA_DIR")
    monkeypatch.setattr("pxd.cli.find_daemon.default_data_dir", lambda: default_instance)
    monkeypatch.setattr("pxd.cli.autostart.service_manager", Service)
    monkeypatch.delattr("pxd.cli.autostart.start_detached")
    assert pxd("open", "--url", "https://anna.example").exit_code == 0


def test_status_finds_the_daemon_by_data_dir(server: LiveServer, tmp_path: Path) -> None:
    write_daemon_file(tmp_path / "anna", server.url)
    assert pxd("status", "--data-dir", str(tmp_path / "anna")).exit_code == 0


@pytest.mark.parametrize("command", ["start", "status", "config", "join"])
def test_relative_data_dir_in_a_deleted_folder_names_the_cause(command, tmp_path, monkeypatch):
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    assert "the current folder was deleted" in pxd(command, "--data-dir", "data").stderr


def test_status_without_a_daemon_exits_1(server: LiveServer) -> None:
    assert pxd("status").exit_code == 1
    server.__exit__()
    result = pxd("status", "--node", server.url)
    assert result.exit_code == 1
    assert result.stdout == ""
    assert result.stderr.count("\n") == 1
    assert f"cannot connect to {server.url}" in result.stderr


def test_status_reports_a_server_that_is_not_pxd(
    server: LiveServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def status() -> dict[str, str]:
        return {"not": "a status"}

    monkeypatch.setattr(server.daemon, "status_with_speeds", status)
    result = pxd("status", "--node", server.url)
    assert result.exit_code == 1
    assert "is not pxd" in result.stderr


def test_piped_status_uses_pxd_node_and_prints_no_color(server: LiveServer) -> None:
    result = run("status", PXD_NODE=server.url)
    assert result.returncode == 0
    assert "loaded  demo  2,048 tokens of context" in result.stdout
    assert "\x1b" not in result.stdout
    assert result.stderr == ""


def test_status_falls_back_to_ascii_symbols(server: LiveServer) -> None:
    result = run("status", "--node", server.url, PYTHONIOENCODING="ascii")
    assert "anna 1-3 -> ben 4-6" in result.stdout


def test_watch_goes_on_without_the_daemon_and_ends_by_ctrl_c() -> None:
    with live_server(FakeDaemon()) as server:
        process = subprocess.Popen(
            command("status", "--watch", "--json", "--node", server.url),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        try:
            assert process.stdout
            assert process.stderr
            for _ in range(2):
                assert (
                    json.loads(process.stdout.readline())["self"] == server.daemon.cluster.self_id
                )
            server.set(server.daemon.shutdown)
            server.join()
            assert "trying again" in process.stderr.readline()
            process.send_signal(signal.SIGINT)
            assert process.wait(DEADLINE_S) == 0
        finally:
            process.kill()
            process.communicate()


def test_ticket_prints_only_the_join_ticket(server: LiveServer, default_instance: Path) -> None:
    write_daemon_file(default_instance, server.url)
    for options in ([], ["--node", server.url], ["--node", f"localhost:{server.port}"]):
        result = pxd("ticket", *options)
        assert (result.exit_code, result.stdout) == (0, f"{TICKET}\n"), result.stderr


@pytest.mark.parametrize(
    "arguments", [["ticket"], ["stop"], ["cluster-key", "rotate"], ["kick", "ben"]]
)
def test_control_needs_the_token_of_that_daemon(
    server: LiveServer, default_instance: Path, tmp_path: Path, arguments: list[str]
) -> None:
    result = pxd(*arguments, "--node", server.url)
    assert result.exit_code == 1
    assert "as the user who started it, with --data-dir" in result.stderr
    write_daemon_file(default_instance, "http://127.0.0.1:1")
    result = pxd(*arguments, "--node", server.url)
    assert (result.exit_code, result.stdout) == (1, "")
    assert f"{server.url} is not the pxd that uses {default_instance}" in result.stderr
    write_daemon_file(default_instance, server.url, token="of another incarnation")
    result = pxd(*arguments)
    assert result.exit_code == 1
    assert "does not hold the token" in result.stderr
    assert not server.daemon.stopped.is_set()


def test_unreadable_daemon_file_says_to_run_as_its_owner(
    default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(self: Path) -> bytes:
        raise PermissionError(13, "Permission denied", str(self))

    write_daemon_file(default_instance, "http://127.0.0.1:1")
    monkeypatch.setattr(Path, "read_bytes", refuse)
    monkeypatch.setattr("os.getuid", lambda: default_instance.stat().st_uid + 1)
    result = pxd("ticket")
    assert result.exit_code == 1
    assert "daemon.json belongs to the account" in result.stderr
    assert "run pxd as that user" in result.stderr


def test_ticket_without_a_daemon_says_how_to_start_one() -> None:
    assert "Start it:" in pxd("ticket").stderr


@pytest.mark.parametrize("by_url", [False, True])
def test_stop_waits_for_the_process(
    server: LiveServer, default_instance: Path, by_url: bool
) -> None:
    daemon = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    write_daemon_file(default_instance, server.url, daemon.pid)
    status = serving_status()
    essential = [EssentialNode(status.self_id, "memory")]
    models = [msgspec.structs.replace(status.models[0], cannot_lose=essential)]
    server.daemon.cluster = msgspec.structs.replace(status, models=models)

    def end_when_stopped() -> None:
        assert server.daemon.stopped.wait(DEADLINE_S)
        daemon.kill()

    ending = threading.Thread(target=end_when_stopped)
    ending.start()
    result = pxd("stop", *(("--node", server.url) if by_url else ()))
    ending.join()
    # Not reaped yet: a process that has ended counts as gone whoever its parent is.
    assert result.exit_code == 0, result.output
    assert "is stopped" in result.stdout
    assert "demo needs this machine" in result.stdout
    daemon.communicate()
    assert daemon.returncode == -signal.SIGKILL


def test_stop_exits_1_if_the_daemon_outlasts_the_grace_period(
    server: LiveServer, default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_daemon_file(default_instance, server.url)
    monkeypatch.setattr(stop_module, "EXIT_GRACE_S", 0.2)
    server.daemon.ends_when_stopped = False
    result = pxd("stop", "--now")
    assert server.daemon.at_once
    assert result.exit_code == 1
    assert "still shutting down" in result.stderr


def test_stop_prints_the_daemons_reason_for_waiting(
    server: LiveServer, default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_daemon_file(default_instance, server.url)
    monkeypatch.setattr(stop_module, "EXIT_GRACE_S", -19.5)
    server.daemon.ends_when_stopped = False
    anna = node("anna", shutdown_wait=ShutdownWait("others to load demo", 20))
    server.daemon.cluster = msgspec.structs.replace(serving_status(), nodes=[anna])
    result = pxd("stop")
    assert not server.daemon.at_once
    assert result.stderr.startswith("  waiting up to 20 s for others to load demo\n")


@pytest.mark.parametrize(
    ("limit_s", "last_seen_s", "ending"),
    [
        pytest.param(2, 1.2, "", id="ended-in-time"),
        pytest.param(2, 1.8, "leave-timeout 5m`", id="default"),
        pytest.param(600, 599.8, "leave-timeout 1h`", id="raised"),
    ],
)
def test_stop_advises_a_longer_wait_only_if_time_ran_out(
    monkeypatch: pytest.MonkeyPatch, limit_s: float, last_seen_s: float, ending: str
) -> None:
    clock = SimpleNamespace(monotonic=iter([0, last_seen_s]).__next__)
    monkeypatch.setattr(shutdown_watch, "time", clock)
    anna = node("anna", shutdown_wait=ShutdownWait("a request", limit_s))
    watch = shutdown_watch.ShutdownWatch()
    watch.describe(replace(serving_status(), nodes=[anna]), anna.id)
    assert watch.explain_timeout().rpartition("pxd config ")[2] == ending


def test_stop_without_a_daemon_exits_1() -> None:
    assert pxd("stop").exit_code == 1


def test_version_command_and_flag_print_the_package_version() -> None:
    expected = f"pxd {package.__version__}\n"
    assert pxd("version").stdout == expected
    assert pxd("--version").stdout == expected


@pytest.mark.parametrize(
    "name", ["start", "status", "doctor", "run", "ticket", "kick", "stop", "pin"]
)
def test_every_command_has_help_with_examples(name: str) -> None:
    assert name in pxd("--help").stdout
    result = pxd(name, "--help")
    assert result.exit_code == 0
    assert "Examples" in result.stdout
    assert f"pxd {name}" in result.stdout.replace("\N{NO-BREAK SPACE}", " ")


def test_help_names_pxd_even_if_python_runs_it_as_a_module() -> None:
    assert "Usage: pxd ps" in run("ps", "--help").stdout


def test_pxd_without_arguments_lists_all_visible_commands() -> None:
    commands = typer.main.get_group(app).commands
    listed = re.findall(r"^  ([a-z][a-z-]+)  ", pxd().output, re.MULTILINE)
    assert sorted(listed) == sorted(name for name, each in commands.items() if not each.hidden)


def test_start_shows_few_options_unless_asked_for_all() -> None:
    brief, full = (
        re.findall(r"^  (?:-\w, )?(--[\w-]+)", pxd("start", flag).stdout, re.MULTILINE)
        for flag in ("--help", "--help-all")
    )
    assert len(brief) <= 15
    assert len(full) == len(typer.main.get_group(app).commands["start"].params) + 1


def test_every_hint_names_a_command_and_options_that_exist() -> None:
    root, wrong = typer.main.get_group(app), []
    kinds = (".py", ".html", ".js")
    for path in (each for each in Path(package.__file__).parent.rglob("*") if each.suffix in kinds):
        for hint in re.findall(r"`pxd ([a-z][^`\n]*)`", path.read_text()):
            parts, target = hint.split(), root
            while parts and parts[0].partition("{")[0] in getattr(target, "commands", ()):
                target = target.commands[parts.pop(0).partition("{")[0]]
            flags = {flag for each in target.params for flag in (*each.opts, *each.secondary_opts)}
            named = set(re.findall(r"(?<= )--[a-z-]+", hint))
            if target is root or named - flags - {"--help"}:
                wrong.append(f"{path.name}: {hint}")
    assert not wrong


HEAVY = {"libp2p", "mlx", "mlx_lm", "transformers", "trio", "starlette", "hypercorn", "numpy"}


@pytest.mark.parametrize(
    "arguments", [["--help"], ["start", "--help"], ["status"], ["doctor"], ["run", "demo", "hi"]]
)
def test_client_commands_import_no_heavy_packages(
    server: LiveServer, default_instance: Path, arguments: list[str]
) -> None:
    write_daemon_file(default_instance, server.url)
    script = (
        "import sys, runpy\n"
        f"sys.argv = ['pxd', *{arguments!r}]\n"
        "try: runpy.run_module('pxd', run_name='__main__')\n"
        "except SystemExit as end: assert not end.code, end.code\n"
        "print('imported', *{name.partition('.')[0] for name in sys.modules})\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", script],
        capture_output=True,
        text=True,
        timeout=300,
        stdin=subprocess.DEVNULL,
        env={"PXD_NODE": server.url, "PXD_DATA_DIR": str(default_instance), "PATH": ""},
    )
    assert result.returncode == 0, result.stderr
    imported = set(result.stdout.splitlines()[-1].split()[1:])
    assert "typer" in imported
    assert not imported & HEAVY
    assert "pydantic" not in imported


@pytest.mark.parametrize("is_slow", [True, False], ids=["slow-cpu", "fast-mac"])
def test_search_offers_a_small_model_if_its_first_choice_is_too_slow(
    server: LiveServer, default_instance: Path, monkeypatch: pytest.MonkeyPatch, is_slow: bool
) -> None:
    write_daemon_file(default_instance, server.url)
    spec = replace(CPU, tflops=0.05, bandwidth=8) if is_slow else find_machine("m4-max-64")
    found = recommend({"a": Member(make_hypothetical_node("a", spec))})

    async def recommendations(_: FakeDaemon) -> list[Recommendation]:
        return found

    monkeypatch.setattr(FakeDaemon, "recommendations", recommendations)
    output = " ".join(pxd("search").stdout.split())
    [offered] = (model for model in found if f"`pxd run {model.name}`" in output)
    assert (f"{found[0].name} is too slow for a coding agent" in output) == is_slow
    assert offered.size < 4e9 if is_slow else offered == found[0]


def test_no_recommended_name_or_number_is_cut_at_80_columns(
    server: LiveServer, default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_daemon_file(default_instance, server.url)
    found = recommend({"a": machine("a", 16, 270.0)})

    async def recommendations(_: FakeDaemon) -> list[Recommendation]:
        return found

    monkeypatch.setattr(FakeDaemon, "recommendations", recommendations)
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("COLUMNS", "80")
    assert pxd("search").stdout.count(" in, ") == 8
    lines = Text.from_ansi(pxd("search", "--all").stdout).plain.splitlines()
    assert {each.name for each in found} <= {line.partition(" ")[0] for line in lines}
    assert not [line for line in lines if "…" in line[:-1] and "needs …" not in line]
    assert max(map(len, lines)) <= 80


def test_run_with_ctx_size_suggests_pxd_set_context() -> None:
    assert "pxd set MODEL --context" in pxd("run", "demo", "--ctx-size", "4096").stderr
