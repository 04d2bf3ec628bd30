"""Defines the `pxd` command. Subcommands delay most imports until they run."""

import io
import os
import sys
from collections.abc import Callable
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
from pxd.cli.commands.models import listing, pin, pull, search, settings
from pxd.cli.commands.node import config, installation, logs, restart, service, start, stop
from pxd.cli.commands.node.ticket_input import CommandWithJoin
from pxd.cli.ollama_compat import reject_unsupported, translate_arguments
from pxd.cli.options import CommandError, PlainHelp, build_help, fail
from pxd.patches import hide_torch
from pxd.settings import NoHome
from pxd.views.messages import sanitize_message


def version() -> None:
    print(f"pxd {pxd.__version__}")


COMMANDS: dict[str, list[tuple[str, Callable[..., None], str, str]]] = {
    "Models": [
        ("run", chat.run, "Chat with a model.", chat.HELP),
        ("launch", launch.launch, "Start a coding agent.", launch.HELP),
        ("batch", batch.batch, "Run a file of requests.", batch.HELP),
        ("search", search.search, "Find models that fit your machines.", search.HELP),
        ("pull", pull.pull, "Download a model.", pull.HELP),
        ("list", listing.list_models, "List the models on disk.", listing.LIST_HELP),
        ("ps", listing.ps, "List the loaded models.", listing.PS_HELP),
        ("show", settings.show_model, "Show a model's details and settings.", settings.SHOW_HELP),
        ("set", settings.set_settings, "Change a model's settings.", settings.SET_HELP),
        ("pin", pin.pin, "Load a model and keep it loaded.", pin.HELP),
        ("unpin", pin.unpin, "Let a pinned model unload when idle.", pin.UNPIN_HELP),
        ("rm", pull.rm, "Remove models from all machines.", pull.RM_HELP),
    ],
    "This machine": [
        ("start", start.start, "Start pxd.", start.HELP),
        ("stop", stop.stop, "Stop pxd, or unload a model.", stop.HELP),
        ("restart", restart.restart, "Restart pxd.", restart.HELP),
        ("config", config.config, "Show or save options for `pxd start`.", config.HELP),
        ("service", service.app, "Run pxd as a system service.", ""),
        ("update", installation.update, "Update pxd.", installation.UPDATE_HELP),
        ("uninstall", installation.uninstall, "Uninstall pxd.", installation.UNINSTALL_HELP),
        ("version", version, "Show the version.", ""),
        ("help", help.show_help, "Read the guides.", help.HELP),
    ],
    "Cluster": [
        ("invite", invite.invite, "Show a code for another machine to join with.", invite.HELP),
        ("join", join.join, "Join a cluster with a code.", join.HELP),
        ("ticket", access.ticket, "Print a reusable ticket for joining.", access.TICKET_HELP),
        ("drain", drain.drain, "Move all models off a machine.", drain.HELP),
        ("resume", drain.resume, "Put a drained machine back in service.", drain.RESUME_HELP),
        ("forget", forget.forget, "Remove an offline machine from the status.", forget.HELP),
        ("kick", access.kick, "Ban a machine from the cluster.", access.KICK_HELP),
        ("cluster-key", access.cluster_key, "Rotate the cluster key.", ""),
        ("plan", plan.plan, "Preview how a model would be split across machines.", plan.HELP),
    ],
    "Sharing": [
        ("share", share.share, "Open the API and the web page to your network.", share.HELP),
        ("key", api_keys.key, "Manage API keys, and see their usage.", ""),
    ],
    "Monitoring": [
        ("status", status.status, "Show the cluster's machines and models.", status.HELP),
        ("requests", requests.list_requests, "List the running requests.", requests.HELP),
        ("cancel", requests.cancel, "End a running request.", requests.CANCEL_HELP),
        ("open", open_page.open_page, "Open the web page in a browser.", open_page.HELP),
        ("events", events.events, "Show recent cluster events.", events.HELP),
        ("logs", logs.logs, "Show a machine's log.", logs.HELP),
        ("doctor", doctor.doctor, "Diagnose problems and suggest fixes.", doctor.HELP),
        ("bench", bench.bench, "Measure throughput and latency.", bench.HELP),
    ],
}
"""The commands in each section of `pxd --help`: (name, function or group, summary, full help)."""


class _RootGroup(TyperGroup):
    """Adds sections to the help, accepts Ollama's spellings, and prints errors as one line."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002
        width = max(map(len, self.commands))
        for title, commands in COMMANDS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, _, text, _ in commands])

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


_TYPER_OVERRIDES: dict[str, dict[str, Any]] = {
    "start": {"cls": CommandWithJoin},
    "config": {"context_settings": {"ignore_unknown_options": True}},  # Values may be negative.
}


def _register_commands() -> None:
    for section in COMMANDS.values():
        for name, command, summary, text in section:
            if isinstance(command, typer.Typer):
                app.add_typer(command, name=name, help=summary)
            else:
                extras: dict[str, Any] = {"cls": PlainHelp} | _TYPER_OVERRIDES.get(name, {})
                app.command(name, help=text or summary, short_help=summary, **extras)(command)


_register_commands()


def main() -> None:
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # A terminal that lacks a character gets a question mark, not a traceback.
            stream.reconfigure(errors="replace")
    # The daemon needs only tokenizers; models run in processes of their own.
    hide_torch()
    arguments = sys.argv[1:]
    if arguments[:1] == ["start"]:
        from pxd.cli.commands.node.config_file import drop_retired_arguments
        from pxd.cli.commands.node.unusable_options import is_command_line_saved

        if is_command_line_saved():
            arguments = drop_retired_arguments(arguments)
    try:
        app(arguments, prog_name="pxd")
    finally:
        try:
            print(end="", flush=True)
        except BrokenPipeError:
            # The reader, such as `head`, has gone. Python would complain when it flushes at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
