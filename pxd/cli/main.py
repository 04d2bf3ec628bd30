"""Defines the `pxd` command. It imports only the subcommand that runs."""

__lazy_modules__ = [
    "pxd.cli.commands",
    "pxd.cli.commands.batch",
    "pxd.cli.commands.bench",
    "pxd.cli.commands.chat",
    "pxd.cli.commands.cluster",
    "pxd.cli.commands.models",
    "pxd.cli.commands.node",
    "pxd.cli.commands.node.ticket_input",
]

import gc
import io
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

import pxd
from pxd.cli.commands import doctor, help, launch, open_page, plan
from pxd.cli.commands.batch import command as batch
from pxd.cli.commands.bench import command as bench
from pxd.cli.commands.chat import command as chat
from pxd.cli.commands.cluster import (
    access,
    api_keys,
    drain,
    events,
    forget,
    invite,
    join,
    requests,
    share,
    status,
)
from pxd.cli.commands.models import listing, pin, pull, search, settings, variants
from pxd.cli.commands.node import config, installation, logs, restart, service, start, stop
from pxd.cli.commands.node.ticket_input import CommandWithJoin
from pxd.cli.ollama_compat import reject_unsupported, translate_arguments
from pxd.cli.options import CommandError, PlainHelp, build_help, fail
from pxd.cli.patches import defer_pydantic
from pxd.machine.process.lean_imports import importing_quickly
from pxd.patches import hide_torch
from pxd.settings import NoHome
from pxd.views.messages import sanitize_message


def version() -> None:
    print(f"pxd {pxd.__version__}")


Definition = Callable[[], tuple[Callable[..., None], str]]
"""Returns a command's function or group, and its full help. Only a call imports its module."""

COMMANDS: dict[str, dict[str, tuple[str, Definition]]] = {
    "Models": {
        "run": ("Chat with a model.", lambda: (chat.run, chat.HELP)),
        "launch": ("Start a coding agent.", lambda: (launch.launch, launch.HELP)),
        "batch": ("Run a file of requests.", lambda: (batch.batch, batch.HELP)),
        "search": ("Find models that fit your machines.", lambda: (search.search, search.HELP)),
        "pull": ("Download a model.", lambda: (pull.pull, pull.HELP)),
        "list": ("List the models on disk.", lambda: (listing.list_models, listing.LIST_HELP)),
        "ps": ("List the loaded models.", lambda: (listing.ps, listing.PS_HELP)),
        "show": (
            "Show a model's details and settings.",
            lambda: (settings.show_model, settings.SHOW_HELP),
        ),
        "set": ("Change a model's settings.", lambda: (settings.set_settings, settings.SET_HELP)),
        "create": (
            "Create a variant from a Modelfile.",
            lambda: (variants.create, variants.CREATE_HELP),
        ),
        "cp": ("Make a variant of a model.", lambda: (variants.copy, variants.COPY_HELP)),
        "pin": ("Load a model and keep it loaded.", lambda: (pin.pin, pin.HELP)),
        "unpin": ("Let a pinned model unload when idle.", lambda: (pin.unpin, pin.UNPIN_HELP)),
        "rm": ("Remove models from all machines.", lambda: (pull.rm, pull.RM_HELP)),
    },
    "This machine": {
        "start": ("Start pxd.", lambda: (start.start, start.HELP)),
        "stop": ("Stop pxd, or unload a model.", lambda: (stop.stop, stop.HELP)),
        "restart": ("Restart pxd.", lambda: (restart.restart, restart.HELP)),
        "config": ("Show or save options for `pxd start`.", lambda: (config.config, config.HELP)),
        "service": ("Run pxd as a system service.", lambda: (service.app, "")),
        "update": ("Update pxd.", lambda: (installation.update, installation.UPDATE_HELP)),
        "uninstall": (
            "Uninstall pxd.",
            lambda: (installation.uninstall, installation.UNINSTALL_HELP),
        ),
        "version": ("Show the version.", lambda: (version, "")),
        "help": ("Read the guides.", lambda: (help.show_help, help.HELP)),
    },
    "Cluster": {
        "invite": (
            "Show a code for another machine to join with.",
            lambda: (invite.invite, invite.HELP),
        ),
        "join": ("Join a cluster with a code.", lambda: (join.join, join.HELP)),
        "ticket": (
            "Print a reusable ticket for joining.",
            lambda: (access.ticket, access.TICKET_HELP),
        ),
        "drain": ("Move all models off a machine.", lambda: (drain.drain, drain.HELP)),
        "resume": (
            "Put a drained machine back in service.",
            lambda: (drain.resume, drain.RESUME_HELP),
        ),
        "forget": (
            "Remove an offline machine from the status.",
            lambda: (forget.forget, forget.HELP),
        ),
        "kick": ("Ban a machine from the cluster.", lambda: (access.kick, access.KICK_HELP)),
        "cluster-key": ("Rotate the cluster key.", lambda: (access.cluster_key, "")),
        "plan": (
            "Preview how a model would be split across machines.",
            lambda: (plan.plan, plan.HELP),
        ),
    },
    "Sharing": {
        "share": (
            "Open the API and the web page to your network.",
            lambda: (share.share, share.HELP),
        ),
        "key": ("Manage API keys, and see their usage.", lambda: (api_keys.key, "")),
    },
    "Monitoring": {
        "status": ("Show the cluster's machines and models.", lambda: (status.status, status.HELP)),
        "requests": ("List the running requests.", lambda: (requests.list_requests, requests.HELP)),
        "cancel": ("End a running request.", lambda: (requests.cancel, requests.CANCEL_HELP)),
        "open": ("Open the web page in a browser.", lambda: (open_page.open_page, open_page.HELP)),
        "events": ("Show recent cluster events.", lambda: (events.events, events.HELP)),
        "logs": ("Show a machine's log.", lambda: (logs.logs, logs.HELP)),
        "doctor": ("Diagnose problems and suggest fixes.", lambda: (doctor.doctor, doctor.HELP)),
        "bench": ("Measure throughput and latency.", lambda: (bench.bench, bench.HELP)),
    },
}
"""The commands in each section of `pxd --help`: their summaries and definitions by name."""


class _LazyCommands(Mapping[str, Any]):
    """Builds each command on first use. Building all takes longer than most commands run."""

    def __init__(self) -> None:
        self._entries = {
            name: entry for section in COMMANDS.values() for name, entry in section.items()
        }
        self._built: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._built:
            self._built[name] = _build_command(name, *self._entries[name])
        return self._built[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)


def _build_command(name: str, summary: str, define: Definition) -> Any:
    with importing_quickly():
        command, text = define()
    parent = typer.Typer(rich_markup_mode=None, pretty_exceptions_enable=False)
    if isinstance(command, typer.Typer):
        parent.add_typer(command, name=name, help=summary)
    else:
        extras: dict[str, Any] = {"cls": CommandWithJoin if name == "start" else PlainHelp}
        if name == "config":  # Values may be negative.
            extras["context_settings"] = {"ignore_unknown_options": True}
        parent.command(name, help=text or summary, short_help=summary, **extras)(command)
    return typer.main.get_group(parent).commands[name]


class _RootGroup(TyperGroup):
    """Adds sections to the help, accepts Ollama's spellings, and prints errors as one line."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.commands = _LazyCommands()  # type: ignore[assignment]

    def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002
        width = max(map(len, self.commands))
        for title, commands in COMMANDS.items():
            with formatter.section(title):
                rows = [(name.ljust(width), summary) for name, (summary, _) in commands.items()]
                formatter.write_dl(rows)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if not ctx.resilient_parsing:
            reject_unsupported(args[0], args[1:])
        return super().resolve_command(ctx, translate_arguments(args[0], args[1:]))

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except CommandError as error:
            fail(sanitize_message(str(error)), error.exit_code)
        except NoHome as error:
            fail(str(error))


app = typer.Typer(
    cls=_RootGroup,
    name="pxd",
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    help=build_help(
        "Run large language models on one machine or across several. Each machine runs pxd, and "
        "serves the API.",
        ("pxd search", "see which models fit"),
        ("pxd run qwen3:8b", "download a model and chat with it"),
        ("pxd invite", "show a code for adding another machine"),
        ("pxd join CODE", "run this on the other machine"),
        ("pxd launch claude", "start a coding agent that uses the cluster"),
    ),
)


def _print_version(wanted: bool) -> None:
    if wanted:
        version()
        raise typer.Exit


@app.callback()
def _declare_global_options(
    _: Annotated[
        bool,
        typer.Option(
            "--version", "-v", callback=_print_version, is_eager=True, help="Show the version."
        ),
    ] = False,
) -> None:
    pass


def main() -> None:
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # A terminal that lacks a character gets a question mark, not a traceback.
            stream.reconfigure(errors="replace")
    # The daemon needs only tokenizers; models run in processes of their own.
    hide_torch()
    defer_pydantic()
    arguments = sys.argv[1:]
    if arguments[:1] == ["start"]:
        from pxd.cli.commands.node.config_file import drop_retired_arguments
        from pxd.cli.commands.node.unusable_options import is_command_line_saved

        if is_command_line_saved():
            arguments = drop_retired_arguments(arguments)
    try:
        app(arguments, prog_name="pxd")
    finally:
        gc.freeze()  # Python would search all modules for garbage before it exits.
        try:
            print(end="", flush=True)
        except BrokenPipeError:
            # The reader, such as `head`, has gone. Python would complain when it flushes at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
