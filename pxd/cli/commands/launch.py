"""`pxd launch`: start a coding agent that uses the cluster, without changing its configuration."""

import hashlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable, Mapping
from itertools import takewhile
from pathlib import Path
from typing import Annotated, NoReturn

import msgspec
import typer

from pxd.api_types.status import ModelView
from pxd.atomic_write import write_atomically
from pxd.cli import progress
from pxd.cli.cache_secret import derive_cache_secret
from pxd.cli.find_daemon import DaemonAddress, NoDaemon, configured_data_dir, find_daemon
from pxd.cli.http_client import Client, ModelEntry
from pxd.cli.options import (
    CommandError,
    DataDir,
    Json,
    Node,
    UsageError,
    build_help,
    print_json,
    warn,
)
from pxd.cli.output import screen_width, show
from pxd.cli.user_input import read_users_api_key
from pxd.settings import DataFiles, NoHome
from pxd.text import decode_utf8
from pxd.views.agents import (
    AGENTS,
    QWEN_DEFAULTS,
    QWEN_OVERRIDES,
    VERSION_1,
    AgentTarget,
    Recipe,
    format_context_warning,
    list_agent_models,
)
from pxd.views.formats import format_list, sanitize_multiline
from pxd.views.messages import sanitize_message, with_lines
from pxd.views.tables import Column, build_table

HELP = build_help(
    f"Start a coding agent that uses this cluster: {', '.join(AGENTS)}. The address, model and "
    "key are passed as environment variables and arguments, or for Codex in a profile, so the "
    "agent's own configuration is not changed. Without AGENT, show which ones are installed.",
    ("pxd launch claude", "Claude Code with the default model"),
    ("pxd launch codex --model qwen3:8b", "choose the model"),
    ("pxd launch claude -- --continue", "pass arguments to the agent"),
    ("pxd launch opencode --print", "print the command instead of running it"),
    ("PXD_API_KEY=KEY pxd launch claude --node http://ben:8470", "from another machine"),
)

_INSTALL_DIRS = ("~/.local/bin", "~/.claude/local", "~/.opencode/bin")
"""Where the agents' installers put them, often without a change of PATH."""
_TLS_WARNING = (
    "The agent must trust the machine's certificate for {url}. If it was issued for a different "
    "host name, pass that name to --node and set PXD_API_KEY."
)


class _ModelList(msgspec.Struct):
    data: list[ModelEntry]


def launch(
    name: Annotated[str | None, typer.Argument(metavar="AGENT", help="The agent to start.")] = None,
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="-- ARGUMENTS", help="Passed to the agent.")
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(
            "--model", "-m", metavar="MODEL", help="Use this model instead of the default."
        ),
    ] = None,
    only_print: Annotated[
        bool, typer.Option("--print", help="Print the shell command instead of running it.")
    ] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    if name is None:
        _list_agents(as_json=as_json)
        return
    if name not in AGENTS:
        raise UsageError(
            f"unknown agent {name!r}; choose from {format_list(AGENTS, len(AGENTS))}. For other "
            "programs, use the API address from `pxd status`"
        )
    if name == "codex":
        _refuse_other_profile(arguments or ())
    agent = AGENTS[name]
    will_start = not (only_print or as_json)
    program = _find_program(name)
    if will_start and program is None:
        raise CommandError(f"{agent.title} is not installed; install it with `{agent.install}`")
    key = read_users_api_key() or _request_api_key(node, data_dir)
    client = Client(node, data_dir, key)
    daemon = find_daemon(node, data_dir)
    if read_users_api_key():
        _require_user_role(client)
    model_id = _choose_model(client, model)
    loaded = _find_loaded(client, model_id)
    if loaded is None and will_start:
        loaded = _load_model(client, model_id)

    context = loaded.context if loaded else 0
    vision = "vision" in (loaded or client.model(model_id)).capabilities
    target = AgentTarget(
        url=daemon.url,
        key=key,
        model=model_id,
        context=context,
        vision=vision,
        arguments=tuple(arguments or ()),
    )
    recipe = agent.recipe(target)
    recipe = msgspec.structs.replace(recipe, command=[*recipe.command, *target.arguments])

    warnings = _collect_warnings(name, model_id, loaded, daemon)
    if name == "qwen":
        recipe = _keep_qwen_system_files(recipe, warnings)
    if recipe.option_since_2 and (will_start or as_json):
        recipe = _choose_version(recipe, program)
    if will_start or as_json:
        _write_codex_files(recipe.codex_files)
    variables = recipe.build_environment(os.environ)
    if as_json:
        details = {"model": model_id, "context": context or None, "warnings": warnings}
        print_json({"env": variables, "command": recipe.command, "files": recipe.files} | details)
        return
    for warning in warnings:
        warn(sanitize_message(warning))
    if not will_start or program is None:
        print(sanitize_multiline(recipe.to_shell_command()))
        return
    # The agent's own screen would hide the warning at once.
    if warnings and not arguments and sys.stdin.isatty() and sys.stderr.isatty():
        typer.confirm("Start anyway?", default=True, abort=True, err=True)
    # The agent finds each settings file through an environment variable.
    paths = {
        variable: str(_write_settings(text, data_dir)) for variable, text in recipe.files.items()
    }
    _exec_agent(program, recipe.command, variables | paths)


def _refuse_other_profile(arguments: Iterable[str]) -> None:
    """Codex takes one profile. Without pxd's, it would send the user's code to its usual server."""
    for argument in takewhile(lambda word: word != "--", arguments):
        if option := re.match(r"-p|--profile(?==|$)|--ignore-user-config$", argument):
            raise UsageError(
                f"{option[0]} would replace the profile that points Codex at pxd; put those "
                "settings into Codex's config.toml"
            )


def _write_codex_files(files: Mapping[str, str]) -> None:
    for name, text in files.items():
        path = Path(os.environ.get("CODEX_HOME") or os.path.expanduser("~/.codex"), name)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            # Codex adds the user's choices to its profile, such as which folders to trust.
            if not (path.is_file() and text.encode() in path.read_bytes()):
                write_atomically(path, text.encode())
        except OSError as error:
            raise CommandError(f"cannot write Codex's profile: {error}") from error


def _choose_version(recipe: Recipe, program: str | None) -> Recipe:
    """Return the recipe for the installed version; without any, for the newest."""
    if program and re.match(VERSION_1, _read_version(program)):
        return Recipe(recipe.host, recipe.env | recipe.env_before_2, recipe.command, recipe.files)
    name, *arguments = recipe.command
    return Recipe(recipe.host, recipe.env, [name, recipe.option_since_2, *arguments], recipe.files)


def _read_version(program: str) -> str:
    try:
        command = [program, "--version"]
        return subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True, timeout=60)
    except (OSError, subprocess.SubprocessError) as error:
        raise CommandError(f"`{program} --version` failed; install it again: {error}") from error


def _keep_qwen_system_files(recipe: Recipe, warnings: list[str]) -> Recipe:
    """Qwen Code reads one file of each kind, and this machine's may have a sandbox or bar tools."""
    is_mac = sys.platform == "darwin"
    directory = "/Library/Application Support/QwenCode" if is_mac else "/etc/qwen-code"
    overrides = Path(os.environ.get(QWEN_OVERRIDES) or f"{directory}/settings.json")
    defaults = os.environ.get(QWEN_DEFAULTS) or str(overrides.with_name("system-defaults.json"))
    files = dict(recipe.files)
    env = dict(recipe.env)
    if os.path.isfile(defaults):
        settings = files.pop(QWEN_DEFAULTS)
        env[QWEN_DEFAULTS] = defaults
        warnings.append(f"{defaults} is used instead of pxd's defaults. It should have: {settings}")
    if os.path.isfile(overrides):
        try:
            saved = json.loads(decode_utf8(overrides.read_bytes()))
            merged = saved | json.loads(files[QWEN_OVERRIDES])
        except (OSError, ValueError, TypeError) as error:
            raise CommandError(f"make {overrides} readable, and plain JSON: {error}") from error
        files[QWEN_OVERRIDES] = json.dumps(merged)
    return msgspec.structs.replace(recipe, env=env, files=files)


def _collect_warnings(
    agent_name: str, model_id: str, loaded: ModelView | None, daemon: DaemonAddress
) -> list[str]:
    agent = AGENTS[agent_name]
    warnings = []
    if loaded is None:
        warnings.append(
            f"{model_id} is not loaded, so these settings do not include its context length."
        )
    elif warning := format_context_warning(agent.title, loaded):
        warnings.append(warning)
    is_local_node = bool(daemon.token)
    if is_local_node and daemon.url.startswith("https:"):
        warnings.append(_TLS_WARNING.format(url=daemon.url))
    return warnings


def _list_agents(*, as_json: bool) -> None:
    programs = {name: _find_program(name) for name in AGENTS}
    if as_json:
        print_json(programs)
        return
    states = ["installed" if programs[name] else agent.install for name, agent in AGENTS.items()]
    columns = (
        Column("pxd launch", list(AGENTS), style="bold"),
        Column("starts", [agent.title for agent in AGENTS.values()]),
        Column("to install it", states),
    )
    show(build_table(*columns, width=screen_width()))


def _find_program(name: str) -> str | None:
    return shutil.which(name) or shutil.which(
        name, path=":".join(map(os.path.expanduser, _INSTALL_DIRS))
    )


def _request_api_key(node: str | None, data_dir: Path | None) -> str:
    """Return an API key for the agent or, if the node is not this user's, a secret in its place.

    The agent gets a key even if the node asks for none. That keeps its prompt cache private, and
    the agent keeps working after a later `pxd share`.
    """
    try:
        return Client(node, data_dir).control("api-keys/launch", dict[str, str], {})["key"]
    except NoDaemon:
        return derive_cache_secret(find_daemon(node, data_dir).url, data_dir)


def _require_user_role(client: Client) -> None:
    """Keep a key that cannot run models away from an agent, whose commands could read it."""
    role = client.get("/cluster/api-keys/role", dict[str, str]).get("role")
    if role != "user":
        problem = f"the key in PXD_API_KEY has the role {role}, so it cannot run models"
        remedy = "Unset PXD_API_KEY, or set it to a key from `pxd key create NAME`"
        raise CommandError(with_lines(problem, remedy))


def _choose_model(client: Client, requested: str | None) -> str:
    """Return the id of the requested or default chat model. Raises `CommandError`."""
    if requested:
        entry = client.model(requested)
        if not entry.can_chat:
            raise UsageError(f"{entry.id} cannot chat; choose another model with --model")
        if not entry.pulled:
            raise UsageError(f"an agent has a key, so first run `pxd pull {shlex.quote(entry.id)}`")
        return entry.id
    entries = client.get("/v1/models", _ModelList).data
    # The default model comes first, if the key may use it.
    for entry in entries:
        if entry.can_chat and entry.pulled:
            return entry.id
    raise CommandError("no chat model is available; `pxd search` recommends some")


def _find_loaded(client: Client, name: str) -> ModelView | None:
    return next(iter(list_agent_models(client.status(), [name])), None)


def _load_model(client: Client, name: str) -> ModelView:
    """Load a model by sending it a request, since its context length is unknown until then.

    Raises `CommandError` if the model does not load.
    """
    with (
        progress.exit_on_ctrl_c("the model may still load"),
        progress.open_spinner() as show_progress,
    ):
        request = {"model": name, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1}
        for chunk in client.chat(request):
            if "waiting" in chunk:
                show_progress(chunk["waiting"])
    if loaded := _find_loaded(client, name):
        return loaded
    raise CommandError(f"{name} is not loaded; `pxd status` says why")


def _write_settings(text: str, data_dir: Path | None) -> Path:
    """Write a settings file for the agent, and return its path. Raises `CommandError`.

    The name is a hash of the text, because agents with other settings may be running.
    """
    name = f"{hashlib.sha256(text.encode()).hexdigest()[:16]}.json"
    try:
        path = DataFiles(data_dir or configured_data_dir()).agent_settings / name
        path.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.parent.mkdir(exist_ok=True)
        path.write_text(text, encoding="utf-8")
    except (OSError, NoHome) as error:
        raise CommandError(f"cannot write the agent's settings: {error}") from error
    return path.absolute()


def _exec_agent(program: str, command: list[str], variables: dict[str, str]) -> NoReturn:
    """Replace this process with the agent, which takes over the terminal, the signals and the exit
    code."""
    # Python ignores these, and the agent would inherit that.
    for signum in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(signum, signal.SIG_DFL)
    try:
        os.execve(program, command, os.environ | variables)
    except OSError as error:
        raise CommandError(f"cannot start {program}: {error.strerror or error}") from error
