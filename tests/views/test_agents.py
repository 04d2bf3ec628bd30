"""The recipes for coding agents. `scripts/check clients` runs them with the real programs."""

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from pxd.api_types.status import ContextPrice, ModelView
from pxd.views.agents import AGENTS, AgentTarget, format_context_warning, list_agent_models
from tests.api.fakes import serving_status

ODD = AgentTarget(
    url="https://a/pxd", key="pxd-secret", model="""a'b "c" $(id) \\ é😀""", context=9, vision=True
)


def model(name: str = "big", **fields: Any) -> ModelView:
    fields = {"capabilities": ["completion"], "context": 8192} | fields
    return ModelView(name=name, state="serving", reason="", layers=1, pipelines=[], **fields)


@pytest.mark.parametrize("name", AGENTS)
def test_to_shell_command_reproduces_recipe_arguments_env_and_files(
    name: str, tmp_path: Path
) -> None:
    recipe = AGENTS[name].recipe(ODD)
    assert ODD.key in recipe.env.values()
    assert ODD.key not in " ".join(recipe.command), "other users can read arguments"
    echo = "import json, os, sys; print(json.dumps([dict(os.environ), sys.argv[1:]]))"
    line = replace(recipe, command=[sys.executable, "-IS", "-c", echo, *recipe.command])
    line = replace(line, option_since_2="")  # Python would reject it.
    own = {"PATH": os.environ["PATH"], "TMPDIR": str(tmp_path), "NO_PROXY": "b", "no_proxy": "c,d"}
    own["HOME"] = str(tmp_path)
    shell = ["sh", "-c", line.to_shell_command()]
    env, command = json.loads(subprocess.check_output(shell, env=own))
    assert {variable: Path(env[variable]).read_text() for variable in recipe.files} == recipe.files
    assert {file.name: file.read_text() for file in tmp_path.glob(".codex/*")} == recipe.codex_files
    assert command == recipe.command
    assert recipe.env.items() <= env.items()
    for variables in (env, recipe.build_environment(own)):
        for variable in ("NO_PROXY", "no_proxy"):
            assert set(variables[variable].split(",")) == set("abcd"), "the node's and the user's"
    assert recipe.build_environment({"no_proxy": "*", "ALL_PROXY": "p"})["ALL_PROXY"] == ""


@pytest.mark.parametrize(
    ("arguments", "added"),
    [
        (("--continue",), ["--settings", '{"disableAutoMode": "disable"}']),
        (("--permission-mode", "auto"), []),
        (('--settings={"env": {"A": "b=c"}}',), ["--permission-mode", "default"]),
        (("--settings", "plan.json"), []),
    ],
    ids=["no-choice", "own-mode", "own-settings", "mode-in-settings-file"],
)
def test_claude_recipe_disables_auto_mode_unless_user_sets_a_mode(
    arguments: tuple[str, ...], added: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CLAUDE_CONFIG_DIR", str(tmp_path))
    Path("plan.json").write_text('{"permissions": {"defaultMode": "plan"}}')
    assert AGENTS["claude"].recipe(replace(ODD, arguments=arguments)).command[3:] == added


@pytest.mark.parametrize(("saved", "mode"), [("plan", "plan"), ("auto", "default")])
def test_claude_recipe_keeps_saved_plan_mode_but_not_auto_mode(
    saved: str, mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CLAUDE_CONFIG_DIR", str(tmp_path))
    Path("settings.json").write_text(json.dumps({"permissions": {"defaultMode": saved}}))
    recipe = AGENTS["claude"].recipe(replace(ODD, arguments=("--settings", "{}")))
    assert recipe.command[3:] == ["--permission-mode", mode]


def test_codex_profile_is_valid_toml_naming_model_and_key() -> None:
    recipe = AGENTS["codex"].recipe(ODD)
    settings = tomllib.loads(recipe.codex_files[f"{recipe.command[2]}.config.toml"])
    assert recipe.command[:2] + recipe.command[3:] == ["codex", "--profile", "--model", ODD.model]
    provider = settings["model_providers"][settings["model_provider"]]
    assert (settings["model"], recipe.env[provider["env_key"]]) == (ODD.model, ODD.key)


@pytest.mark.parametrize(
    ("fields", "remedy"),
    [
        (
            {"agent_context_price": ContextPrice()},
            "Raise the context: `pxd set big --context 64k`",
        ),
        (
            {"agent_context_price": ContextPrice(2.0, 7.5)},
            "2.0 times as long, and prompts 7.5 times",
        ),
        (
            {"agent_context_price": ContextPrice(missing_bytes=3 << 30)},
            "needs 3.0 GiB more memory",
        ),
        ({"max_context": 40_960, "can_extend_context": True}, "with RoPE scaling: `pxd set"),
        ({"max_context": 40_960}, "supports more than 40,960"),
    ],
)
def test_context_warning_says_how_to_get_a_longer_context(
    fields: dict[str, Any], remedy: str
) -> None:
    assert remedy in format_context_warning(
        "Claude Code", model(**{"max_context": 1 << 18} | fields)
    )
    assert format_context_warning("Claude Code", model(context=65_536)) == ""


def test_no_longer_context_is_suggested_for_a_model_without_rope_scaling() -> None:
    warning = format_context_warning("Claude Code", model(max_context=8192))
    assert warning.endswith("more than 8,192 tokens: `pxd search`")


def test_agents_get_loaded_chat_models_and_the_default_one_first() -> None:
    models = [model("demo"), model("encoder", capabilities=["embedding"]), model("barred")]
    models += [model("waits", context=0), model("idle", on_demand=True), model("pinned")]
    usable = {each.name for each in models} - {"barred"}
    status = replace(serving_status(), models=models, default_model="pinned")
    assert [each.name for each in list_agent_models(status, usable)] == ["pinned", "demo", "idle"]
