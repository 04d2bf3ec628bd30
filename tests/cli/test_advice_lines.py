"""Commands say how to go on, and show only what is theirs."""

import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from pxd.api_types.status import Progress
from pxd.cli.commands.models.pull import _find_lookup_progress
from pxd.cli.commands.node.installation import _pull_source
from pxd.cluster.causes import Cause
from pxd.planning.model import Shortage
from pxd.serving.requests.generation import ContextExceeded, Delta
from pxd.views.causes import explain_cause
from tests.api.fakes import live_server, serving_status
from tests.cli.tools import pxd


@pytest.mark.parametrize("before", [[], [Delta("a", 1)]], ids=["refused", "within-the-stream"])
def test_piped_text_that_is_too_long_gets_ways_forward(before: list) -> None:
    with live_server() as node:
        node.daemon.ingress.scripts.append([*before, ContextExceeded(9000, 2048, "", "messages")])
        error = pxd("run", "--node", node.url, "demo", "Why?", stdin="a line\n" * 3).stderr
    assert "tail -c 2048" in error
    assert "--context" in error


@pytest.mark.parametrize("command", ["logs", "restart"])
def test_local_commands_say_where_they_run(command: str) -> None:
    assert "must run on that machine" in pxd(command, "--node", "http://127.0.0.1:1").stderr


def test_a_pull_shows_only_its_own_progress() -> None:
    bar = Progress("Checking pirate", 66)
    status = replace(serving_status(), progress={"pirate": bar})
    assert _find_lookup_progress("/models/pirate.gguf", status) == bar
    assert _find_lookup_progress("all-minilm", status) == Progress()


def test_an_absent_machine_with_fixed_layers_is_no_lack_of_memory() -> None:
    shortage = Shortage(code="layers-missing", layers=8, ranges=((4, 8),))
    text = explain_cause(Cause("no-memory", machines=("ben",), shortage=shortage), "demo", {})
    assert "`--layers` leave out" in text
    assert "memory" not in text


def test_update_prints_new_commits_and_no_files(tmp_path: Path, capfd) -> None:
    def git(*arguments: str) -> None:
        identity = ["-c", "user.name=a", "-c", "user.email=a@example.org"]
        subprocess.run(
            ["git", *identity, *arguments], cwd=tmp_path, check=True, capture_output=True
        )

    git("init", "origin")
    git("-C", "origin", "commit", "--allow-empty", "-m", "Begin")
    git("clone", "origin", "copy")
    (tmp_path / "origin/feature.py").touch()
    git("-C", "origin", "add", ".")
    git("-C", "origin", "commit", "-m", "Add variants")
    _pull_source(str(tmp_path / "copy"))
    printed = capfd.readouterr().out
    assert "  Add variants" in printed
    assert "feature.py" not in printed
    assert "Begin" not in printed
