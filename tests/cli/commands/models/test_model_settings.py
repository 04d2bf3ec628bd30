"""`pxd set` and `pxd show`, and the aliases that they make."""

import json
import re
from pathlib import Path

import httpx
import msgspec
import pytest

from tests.api.fakes import LiveServer
from tests.cli.tools import pxd, write_daemon_file
from tests.serving.views import add_name


@pytest.fixture(autouse=True)
def running(server: LiveServer, default_instance: Path) -> None:
    write_daemon_file(default_instance, server.url)
    add_name(server.daemon.replicated_state.view, "other")


def shown(name: str) -> dict[str, list[str]]:
    rows = (re.split(r"\s{2,}", line) for line in pxd("show", name).stdout.splitlines())
    return {row[0]: row[1:] for row in rows}


def test_values_are_shown_with_their_origins_until_they_are_unset() -> None:
    prompt = "Be \x1b[31mbrief.\n\n" + "é" * 60_000
    options = ("--system", prompt, "--top-k", "0", "--stop", "\n\n")
    assert pxd("set", "DEMO", *options, "--alias", "gpt-4o").exit_code == 0
    assert pxd("set", "gpt-4o", "--context", "1k", "--no-wait").exit_code == 0
    rows = shown("gpt-4o")
    assert "demo, also called gpt-4o" in rows
    assert rows["system"][0].startswith("Be \ufffd[31mbrief. é")
    assert rows["top-k"] == ["0", "set for this model"]
    assert (rows["context"][0], rows["stop"][0]) == ("1,024", '"\\n\\n"')
    assert (rows["temperature"], rows["min-p"]) == (["0.6", "the model's files"], ["0", "default"])
    assert pxd("show", "demo", "--system").stdout == prompt + "\n"
    pxd("set", "demo", "--unset", "top-k")
    assert shown("demo")["top-k"] == ["20", "the model's files"]
    left = json.loads(
        pxd("set", "demo", "--unset", "all", "--unalias", "gpt-4o", "--no-wait", "--json").stdout
    )
    assert (left["settings"], left["aliases"]) == ({}, [])


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("set demo --top-k 1 --top-p 2", "--top-p: expected 0 to 1"),
        ("set demo --temperature nan", "--temperature: expected"),
        ("set demo --top-k 1 --context 4k", "its maximum is 2048"),
        ("set demo --top-k 1 --alias Other:latest", "already refers to the model other"),
        ("set demo --alias qwen3:8b", "already refers to the model"),
        ("set demo --alias Qwen/Qwen3-8B", "cannot be an alias"),
        ("set nothing --top-k 1", "there is no model 'nothing'"),
        ("set demo --unalias nothing", "is not an alias of demo"),
        ("set demo --unset topk", "unknown setting 'topk'"),
    ],
)
def test_set_with_invalid_input_fails_and_changes_no_setting(
    server: LiveServer, line: str, words: str
) -> None:
    done = pxd(*line.split())
    assert (done.exit_code > 0, words in done.stderr) == (True, True), done.stderr
    table = server.daemon.model_settings.table
    assert table.entries == table.aliases == ()


def test_set_during_an_import_says_that_a_model_is_being_prepared(server: LiveServer) -> None:
    server.daemon.replicated_state.view.update(prepares_model=True)
    done = pxd("set", "new", "--top-k", "1")
    assert (done.exit_code > 0, "still being prepared" in done.stderr) == (True, True), done.stderr
    assert pxd("set", "demo", "--top-k", "1").exit_code == 0


def test_alias_neither_extends_api_key_access_nor_shadows_a_model(server: LiveServer) -> None:
    pxd("set", "demo", "--alias", "coder")
    key = json.loads(pxd("key", "create", "guest", "--models", "coder", "--json").stdout)["key"]

    def ask(model: str) -> int:
        body = {"model": model, "messages": [{"role": "user", "content": "Hi"}]}
        url = f"{server.url}/v1/chat/completions"
        return httpx.post(url, json=body, headers={"x-api-key": key}).status_code

    assert ask("Coder:latest") == 200
    assert "coder no longer refers to demo" in pxd("set", "other", "--alias", "coder").stdout
    assert (ask("coder"), ask("demo")) == (403, 200)
    add_name(server.daemon.replicated_state.view, "coder")
    assert server.daemon.model_settings.resolve("coder") == "coder"
    assert server.daemon.model_settings.aliases_of("other") == []


def test_command_and_page_list_aliases(server: LiveServer) -> None:
    daemon = server.daemon
    daemon.cluster = msgspec.structs.replace(daemon.cluster, aliases={"coder": "demo"})
    assert "coder is an alias of demo" in pxd("list").stdout
    assert "also called coder" in httpx.get(f"{server.url}/page/cluster").text
