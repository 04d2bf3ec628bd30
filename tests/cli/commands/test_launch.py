"""`pxd launch` and `pxd share`, against a served fake daemon."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import msgspec
import pytest

from tests.api.fakes import FakeDaemon, LiveServer, live_server
from tests.cli.tools import pxd, run, write_daemon_file
from tests.tooling.fake_commands import write_commands


@pytest.fixture
def node(default_instance: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LiveServer]:
    monkeypatch.delenv("PXD_API_KEY", raising=False)
    daemon = FakeDaemon(data_dir=default_instance)
    models = daemon.cluster.models
    models[0] = msgspec.structs.replace(models[0], context=4096, capabilities=["completion"])
    with live_server(daemon) as server:
        write_daemon_file(default_instance, server.url)
        yield server


@pytest.mark.slow
def test_launch_passes_arguments_and_a_key_that_works_after_pxd_share(
    node: LiveServer, tmp_path: Path
) -> None:
    program = tmp_path / "claude"
    variables = '"$ANTHROPIC_AUTH_TOKEN" "$ANTHROPIC_API_KEY" "$CLAUDE_CODE_MAX_OUTPUT_TOKENS"'
    program.write_text(f'#!/bin/sh\nprintf "%s\\n" {variables} "$@"; exit 7')
    program.chmod(0o755)
    own = {"PATH": str(tmp_path), "ANTHROPIC_API_KEY": "the user's"}
    done = run("launch", "claude", "--", "--permission-mode=auto", "a b", **own)
    key, *rest = done.stdout.splitlines()
    assert (done.returncode, rest) == (
        7,
        ["", "1024", "--model", "demo", "--permission-mode=auto", "a b"],
    )
    assert "4,096 tokens, but Claude Code needs 65,536" in done.stderr

    def printed(*options: str) -> str:
        settings = json.loads(pxd("launch", "codex", "--json", *options).stdout)
        return str(settings["env"]["PXD_API_KEY"])

    assert printed() == key
    assert "Every client needs a key" in pxd("share", "--url", "https://anna.example").stdout
    assert printed() == printed("--node", node.url) == key
    assert httpx.get(f"{node.url}/v1/models", headers={"x-api-key": key}).status_code == 200
    assert pxd("key", "revoke", "launch@anna").exit_code == 0
    assert printed() not in (key, "none")
    assert "not shared" in pxd("share", "--off").stdout


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["", "none", "ollama"])
def test_launch_and_run_keep_a_private_cache_on_each_foreign_node(
    node: LiveServer, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv("PXD_API_KEY", variable)

    def secret_for(server: LiveServer) -> str:
        settings = json.loads(pxd("launch", "codex", "--json", "--node", server.url).stdout)
        return str(settings["env"]["PXD_API_KEY"])

    with live_server() as foreign, live_server() as other:
        secret = secret_for(foreign)
        assert secret == secret_for(foreign) != secret_for(other)
        assert pxd("run", "--node", foreign.url, "What is 1 + 2?").exit_code == 0
        for headers in ({"x-api-key": secret}, {}):
            chat = {"messages": [{"role": "user", "content": "Hi"}]}
            httpx.post(f"{foreign.url}/v1/chat/completions", json=chat, headers=headers)
    of_run, of_agent, keyless = (tenant.cache_salt for tenant in foreign.daemon.ingress.tenants)
    assert of_run == of_agent != keyless


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "arguments"),
    [("1.19.5", "run\n"), ("opencode v2.1.5", "--standalone run policies\n")],
)
def test_launch_adds_standalone_flag_only_for_opencode_2(
    node: LiveServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, arguments: str
) -> None:
    show = 'echo "$@" $(echo "$OPENCODE_CONFIG_CONTENT" | grep -o policies)'
    write_commands(tmp_path, {"opencode": f"[ $1 = --version ] && echo {version} || {show}"})
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    assert run("launch", "opencode", "--", "run").stdout == arguments
    printed = pxd("launch", "opencode", "--print", "--", "run").stdout
    assert subprocess.check_output(["sh", "-c", printed], text=True) == arguments


def test_launch_qwen_preserves_existing_system_settings(
    node: LiveServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    defaults = tmp_path / "defaults.json"
    monkeypatch.setenv("QWEN_CODE_SYSTEM_DEFAULTS_PATH", str(defaults))
    assert json.loads(pxd("launch", "qwen", "--json").stdout)["files"]
    defaults.write_text('{"tools": {"sandbox": true}}')
    monkeypatch.setenv("QWEN_CODE_SYSTEM_SETTINGS_PATH", str(defaults))
    recipe = json.loads(pxd("launch", "qwen", "--json").stdout)
    [overrides] = map(json.loads, recipe["files"].values())
    assert (overrides["tools"], overrides["modelProviders"]) == ({"sandbox": True}, None)
    assert "contextWindowSize" in recipe["warnings"][-1]


def test_launch_clears_bedrock_variable_and_adds_the_node_to_no_proxy(
    node: LiveServer, tmp_path: Path
) -> None:
    program = tmp_path / "claude"
    program.write_text('#!/bin/sh\necho "$CLAUDE_CODE_USE_BEDROCK|$HTTP_PROXY|$no_proxy"')
    program.chmod(0o755)
    own = {"CLAUDE_CODE_USE_BEDROCK": "1", "HTTP_PROXY": "http://127.0.0.1:1"}
    done = run("launch", "claude", PATH=str(tmp_path), NO_PROXY="corp", no_proxy="", **own)
    assert done.stdout == "|http://127.0.0.1:1|corp,127.0.0.1\n"


def test_launch_enables_image_input_for_a_vision_model(node: LiveServer, tmp_path: Path) -> None:
    assert "image" not in pxd("launch", "opencode", "--print").stdout
    models = node.daemon.cluster.models
    models[0] = msgspec.structs.replace(models[0], capabilities=["completion", "vision"])
    assert '"image"' in pxd("launch", "opencode", "--print").stdout
    program = tmp_path / "aider"
    program.write_text('#!/bin/sh\n/bin/cat "$AIDER_MODEL_METADATA_FILE"')
    program.chmod(0o755)
    metadata = json.loads(run("launch", "aider", PATH=str(tmp_path)).stdout)
    assert metadata["openai/demo"]["supports_vision"]


def test_launch_reports_uninstalled_agent_unknown_agent_or_unknown_model(
    node: LiveServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    assert "`npm install -g @openai/codex`" in pxd("launch", "codex").stderr
    assert f"{node.url}/v1" in pxd("launch", "codex", "--print").stdout
    assert "choose from claude, codex" in pxd("launch", "emacs").stderr
    assert "'other'" in pxd("launch", "codex", "--print", "--model", "other").stderr


def test_share_off_fails_if_the_http_option_keeps_the_port_open(default_instance: Path) -> None:
    with live_server(FakeDaemon(http="0.0.0.0:8470", data_dir=default_instance)) as server:
        write_daemon_file(default_instance, server.url)
        refused = pxd("share", "--off")
    assert refused.exit_code == 1
    assert "`--http 0.0.0.0:8470` keeps it open" in refused.stderr


@pytest.mark.parametrize("role", ["admin", "metrics"])
@pytest.mark.parametrize("is_owner", [False, True])
def test_launch_refuses_a_key_that_cannot_run_models(node, monkeypatch, role, is_owner):
    key = json.loads(pxd("key", "create", "ops", "--role", role, "--json").stdout)["key"]
    monkeypatch.setenv("PXD_API_KEY", key)
    result = pxd("launch", "codex", "--print", *(() if is_owner else ("--node", node.url)))
    assert result.exit_code == 1
    assert f"the role {role}" in result.output
    assert key not in result.output


def test_codex_gets_a_profile_and_no_second_one(node: LiveServer) -> None:
    _, option, profile, *_ = json.loads(pxd("launch", "codex", "--json").stdout)["command"]
    text = Path(os.environ["CODEX_HOME"], f"{profile}.config.toml").read_text()
    assert (option, f"{node.url}/v1" in text) == ("--profile", True)
    refused = pxd("launch", "codex", "--print", "--", "exec", "--profile=work")
    assert "--profile would replace" in refused.stderr
