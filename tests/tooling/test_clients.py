"""Checks scripts/check clients without daemons, and without installing anything."""

import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.checks.clients import __main__ as clients
from tests.checks.clients import try_client as trial
from tests.checks.clients.day import Request, judge
from tests.checks.clients.trials import Client, Workspace
from tests.checks.clients.try_client import Row
from tests.simulated_card.card import skip_without_card


@pytest.mark.parametrize(
    ("summarized_at", "last", "result"),
    [
        ((50_000, 52_000), "command", "ok"),
        ((50_000, 36_000), "command", "it summarizes too early"),
        ((50_000, 52_000), "other", "it stops after a summary"),
        ((65_000,), "read", "1 summaries in 3 requests"),
    ],
)
def test_judge_requires_two_late_context_summaries_and_a_final_command(
    summarized_at: tuple[int, ...], last: str, result: str
) -> None:
    requests = []
    for tokens in summarized_at:
        requests += [Request("read", tokens, 0), Request("summary", 9000, 0)]
    assert judge([*requests, Request(last, 30_000, 0)])[1] == result


@pytest.mark.parametrize(
    ("shell", "fills", "result"),
    [
        ("printf $2 > $1", False, "ok"),
        ("printf other > $1", False, "'other' instead of "),
        ("echo Done.", False, "None instead of "),
        ("printf $2 > $1; echo no >&2; exit 3", False, "ended with 3: no"),
        ("""echo '{"age": 36, "name": "Ada"}'""", True, "ok"),
        ("""echo '{"age": 37, "name": "Ada"}'""", True, "{'age': 37, 'name': 'Ada'} instead of "),
        ("echo Ada", True, "'Ada\\n' instead of "),
        ('echo "$OPENAI_API_KEY"; exit 1', True, "ended with 1: "),
    ],
)
def test_try_client_checks_exit_code_and_written_file_or_json_output(
    shell: str, fills: bool, result: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "a user's own")
    about = tmp_path / "tools/some/node_modules/some/package.json"
    about.parent.mkdir(parents=True)
    about.write_text('{"version": "1.2"}')
    (tmp_path / "tools/some/installed").touch()

    def command(workspace: Workspace) -> list[str]:
        words = workspace.task.split()
        return ["sh", "-c", shell, "sh", words[3], words[-1]]

    client = Client(package="some", npm=True, dialect="chat", fills=fills, command=command)
    row = trial.try_client(
        "some", client, tmp_path / "run", tmp_path / "tools", "http://", tmp_path, "model"
    )
    assert (row.version, row.result[: len(result)]) == ("1.2", result)
    assert "own" not in row.result


@pytest.mark.parametrize(("result", "code"), [("ok", 0), ("None instead of 'hi'", 1)])
def test_one_failure_is_in_the_table_and_the_exit_code(
    result: str, code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [Row("codex", "1", "responses", "creates a file", each) for each in ("ok", result)]
    monkeypatch.setattr(clients, "_run", lambda *_: rows)
    done = CliRunner().invoke(clients.app, ["--only", "codex"])
    assert done.exit_code == code
    assert f"| codex | 1 | responses | creates a file | {result} |" in done.stdout


def test_an_unknown_client_is_refused_by_name() -> None:
    done = CliRunner().invoke(clients.app, ["--only", "codex,nonsense"])
    assert done.exit_code == 2
    assert "no client nonsense" in done.stderr


@pytest.mark.slow
def test_anthropic_ollama_and_openai_sdks_pass_against_real_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those that development needs anyway."""
    monkeypatch.setattr(trial, "_install", lambda *_: None)
    skip_without_card()
    names, tools = ["anthropic", "ollama", "openai"], tmp_path / "tools"
    tools.mkdir()
    for name in names:
        (tools / name).symlink_to(sys.prefix)
    rows = clients._run(names, tmp_path, tools)
    assert [row.result for row in rows] == ["ok"] * len(names)
