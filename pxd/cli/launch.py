"""`pxd launch`: start a coding agent that uses the cluster, without changing its configuration."""

import hashlib
import os
import shutil
import signal
import sys
from pathlib import Path
from typing import Annotated, NoReturn

import msgspec
import typer

from pxd.cli import progress
from pxd.cli.find_daemon import NoDaemon, data_dir_of_environment, find_daemon
from pxd.cli.http_client import Client, ModelEntry
from pxd.cli.options import (
    CommandError,
    DataDir,
    Json,
    Node,
    UsageError,
    print_json,
    warn,
    with_examples,
)
from pxd.cli.output import screen_width, show
from pxd.settings import DataFiles, NoHome
from pxd.views.agents import AGENTS, NO_KEY, AgentTarget, context_warning, loaded_for_agents
from pxd.views.formats import clean, clean_output, listed
from pxd.views.operation_types import SharingStatus
from pxd.views.status_types import ModelView
from pxd.views.tables import Column, table

HELP = with_examples(
    f"Start a coding agent that uses this cluster: {', '.join(AGENTS)}. The address, model and "
    "key are passed as environment variables and arguments, so the agent's own configuration is "
    "not changed. Without AGENT, show which ones are installed.",
    ("pxd launch claude", "Claude Code with the default model"),
    ("pxd launch codex --model qwen3:8b", "choose the model"),
    ("pxd launch claude -- --continue", "pass arguments to the agent"),
    ("pxd launch opencode --print", "print the command instead of running it"),
    ("PXD_API_KEY=KEY pxd launch claude --node http://ben:8470", "from another machine"),
)

_INSTALL_DIRS = ("~/.local/bin", "~/.claude/local", "~/.opencode/bin")
"""Where the agents' installers put them, often without a change of PATH."""
_TLS = (
    "The agent must trust the node's certificate for {url}. If it was issued for a different "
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
            f"unknown agent {name!r}; choose from {listed(AGENTS, len(AGENTS))}. For other "
            "programs, use the API address from `pxd status`"
        )
    agent, starts, program = AGENTS[name], not (only_print or as_json), _find_program(name)
    if starts and program is None:
        raise CommandError(f"{agent.title} is not installed; install it with `{agent.install}`")
    key = os.environ.get("PXD_API_KEY") or _own_key(Client(node, data_dir), starts=starts)
    client, found = Client(node, data_dir, key), find_daemon(node, data_dir)
    chosen = _choose_model(client, model)
    loaded = _loaded(client, chosen) or (_load(client, chosen) if starts else None)
    context = loaded.context if loaded else 0
    vision = "vision" in (loaded or client.model(chosen)).capabilities
    target = AgentTarget(url=found.url, key=key, model=chosen, context=context, vision=vision)
    recipe = agent.recipe(target)
    recipe = msgspec.structs.replace(recipe, command=[*recipe.command, *(arguments or ())])
    variables = recipe.variables(os.environ)
    unknown = f"{chosen} is not loaded, so these settings do not include its context length."
    warnings = [each for each in [context_warning(agent, loaded) if loaded else unknown] if each]
    if found.token and found.url.startswith("https:"):
        warnings.append(_TLS.format(url=found.url))
    if as_json:
        shown = {"model": chosen, "context": context or None, "warnings": warnings}
        print_json({"env": variables, "command": recipe.command, "files": recipe.files} | shown)
        return
    for warning in warnings:
        warn(clean(warning))
    if not starts or program is None:
        print(clean_output(recipe.for_shell()))
        return
    # The agent's own screen would hide the warning at once.
    if warnings and not arguments and sys.stdin.isatty() and sys.stderr.isatty():
        typer.confirm("Start anyway?", default=True, abort=True, err=True)
    paths = {name: str(_write_settings(text, data_dir)) for name, text in recipe.files.items()}
    _run(program, recipe.command, variables | paths)


def _list_agents(*, as_json: bool) -> None:
    programs = {name: _find_program(name) for name in AGENTS}
    if as_json:
        print_json(programs)
        return
    states = ["installed" if programs[name] else each.install for name, each in AGENTS.items()]
    columns = (
        Column("pxd launch", list(AGENTS), style="bold"),
        Column("starts", [agent.title for agent in AGENTS.values()]),
        Column("to install it", states),
    )
    show(table(*columns, width=screen_width()))


def _find_program(name: str) -> str | None:
    return shutil.which(name) or shutil.which(
        name, path=":".join(map(os.path.expanduser, _INSTALL_DIRS))
    )


def _own_key(client: Client, *, starts: bool) -> str:
    """An agent that starts gets one in any case, so that it outlives a later `pxd share`."""
    try:
        if starts or client.control("sharing", SharingStatus).needs_key:
            return client.control("api-keys/launch", dict[str, str], {})["key"]
    except NoDaemon:
        pass  # It is not this user's node. The next request says what is missing.
    return NO_KEY


def _choose_model(client: Client, asked: str | None) -> str:
    """Raises `CommandError`."""
    if asked:
        entry = client.model(asked)
        if not entry.can_chat:
            raise UsageError(f"{entry.id} cannot chat; choose another model with --model")
        return entry.id
    entries = client.get("/v1/models", _ModelList).data
    # The default model comes first, if the key may use it.
    for entry in entries:
        if entry.can_chat:
            return entry.id
    raise CommandError("no chat model is available; `pxd search` recommends some")


def _loaded(client: Client, name: str) -> ModelView | None:
    return next(iter(loaded_for_agents(client.status(), [name])), None)


def _load(client: Client, name: str) -> ModelView:
    """A model's context depends on the memory that it gets. Raises `CommandError`."""
    with progress.exit_on_ctrl_c(), progress.shown() as show_progress:
        request = {"model": name, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1}
        for chunk in client.chat(request):
            if "waiting" in chunk:
                show_progress(chunk["waiting"])
    if loaded := _loaded(client, name):
        return loaded
    raise CommandError(f"{name} is not loaded; `pxd status` says why")


def _write_settings(text: str, data_dir: Path | None) -> Path:
    """The file is named after its text, as agents for other models may be running. Raises
    `CommandError`."""
    name = f"{hashlib.sha256(text.encode()).hexdigest()[:16]}.json"
    try:
        path = DataFiles(data_dir or data_dir_of_environment()).agent_settings / name
        path.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.parent.mkdir(exist_ok=True)
        path.write_text(text, encoding="utf-8")
    except (OSError, NoHome) as error:
        raise CommandError(f"cannot write the agent's settings: {error}") from error
    return path.absolute()


def _run(program: str, command: list[str], variables: dict[str, str]) -> NoReturn:
    """Become the agent, so that it has the terminal, the signals and the exit code."""
    # Python ignores these, and the agent would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execve(program, command, os.environ | variables)
    except OSError as error:
        raise CommandError(f"cannot start {program}: {error.strerror or error}") from error
