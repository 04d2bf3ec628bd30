"""Checks scripts/check clients without daemons, and without installing anything."""

import json
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.output_parser import OutputParser
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.chat.tools.tool_formats import GENERIC_FORMAT
from pxd.models import DEMO_DIRECTORY
from tests.checks.clients import __main__ as clients
from tests.checks.clients import try_client as trial
from tests.checks.clients.scripted_completions import FILE, PERSON, completion_for
from tests.checks.clients.trials import Client, Workspace
from tests.checks.clients.try_client import Row

ASKED = Message("user", "Today is Monday. " + FILE.format(path="/tmp/a.txt", word="hi"))


def tool(name: str, *required: str) -> Tool:
    properties = {key: {"type": "string"} for key in (*required, "timeout")}
    schema = {"type": "object", "properties": properties, "required": list(required)}
    return Tool(name, parameters=schema)


TOOLS = (tool("edit", "filePath", "old", "content"), tool("write", "content", "filePath"))


def answer(*chat: Message, tools: tuple[Tool, ...] = ()) -> str:
    tokenizer = ChatTokenizer.load(DEMO_DIRECTORY)
    ids = tokenizer.encode_chat(chat, tools=tools)
    return completion_for(b"".join(map(tokenizer.vocabulary.piece, ids)).decode())


@pytest.mark.parametrize(
    ("tools", "name", "arguments"),
    [
        (TOOLS, "write", {"filePath": "/tmp/a.txt", "content": "hi"}),
        ((tool("look"), tool("shell", "cmd")), "shell", {"cmd": "printf hi > /tmp/a.txt"}),
    ],
)
def test_the_script_calls_an_agents_own_tool_and_then_ends(
    tools: tuple[Tool, ...], name: str, arguments: dict[str, str]
) -> None:
    _, said, [call] = OutputParser(GENERIC_FORMAT, tools).add(answer(ASKED, tools=tools))
    assert (said, call.name, json.loads(call.arguments)) == ("", name, arguments)
    called = Message("assistant", "", "", (ToolCall("1", call.name, call.arguments),))
    done = Message("tool", "written", tool_call_id="1")
    assert answer(ASKED, called, done, tools=tools) == "Done."


def test_a_schema_is_filled_as_text_or_through_a_tool() -> None:
    asked = Message("user", PERSON.format(name="Ada", age=36))
    assert json.loads(answer(asked)) == {"name": "Ada", "age": 36}
    _, _, [call] = OutputParser(GENERIC_FORMAT, TOOLS).add(
        answer(asked, tools=(tool("result", "name", "age"),))
    )
    assert json.loads(call.arguments) == {"name": "Ada", "age": 36}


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
def test_only_what_a_client_has_done_counts(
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
def test_makers_own_packages_do_their_tasks_on_real_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those that development needs anyway."""
    monkeypatch.setattr(trial, "_install", lambda *_: None)
    monkeypatch.setattr(clients, "NODES", 2)
    names, tools = ["anthropic", "ollama", "openai"], tmp_path / "tools"
    tools.mkdir()
    for name in names:
        (tools / name).symlink_to(sys.prefix)
    rows = clients._run(names, tmp_path, tools)
    assert [row.result for row in rows] == ["ok"] * len(names)
