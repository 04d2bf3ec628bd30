"""Defines the `pxd` command. Subcommands delay most imports until they run."""

import io
import sys
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

import pxd
from pxd.cli import (
    access,
    api_keys,
    config,
    doctor,
    drain,
    events,
    forget,
    installation,
    invite,
    join,
    launch,
    logs,
    ollama_commands,
    open_page,
    plan,
    restart,
    service,
    share,
    start,
    status,
    stop,
)
from pxd.cli.bench import command as bench
from pxd.cli.chat import command as chat
from pxd.cli.models import commands as models
from pxd.cli.models import listing, settings
from pxd.cli.options import CommandError, fail, with_examples
from pxd.patches import without_torch
from pxd.settings import NoHome
from pxd.views.formats import clean

GROUPS = {
    "Models": "run chat launch open pull list ps rm models",
    "This machine": "start stop restart config service update uninstall version",
    "More machines": "invite join ticket drain resume forget kick cluster-key plan",
    "Other people": "share key",
    "What is going on": "status events logs doctor bench",
}
"""How `pxd --help` lists the commands."""


class _Pxd(TyperGroup):
    def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002
        width = max(map(len, self.commands))
        for title, names in GROUPS.items():
            with formatter.section(title):
                formatter.write_dl(
                    [(n.ljust(width), self.commands[n].get_short_help_str()) for n in names.split()]
                )

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except CommandError as error:
            fail(clean(str(error)), error.exit_code)
        except NoHome as error:
            fail(str(error))


app = typer.Typer(
    cls=_Pxd,
    name="pxd",
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    help=with_examples(
        "One model, several machines: every machine runs the same daemon, and any of them serves "
        "the API.",
        ("pxd start --detach", "start this machine's node"),
        ("pxd run qwen3:8b", "download a model and talk to it"),
        ("pxd invite", "show a code with which another machine joins"),
        ("pxd join CODE", "there: start a node in that cluster"),
        ("pxd launch claude", "start a coding agent against the cluster"),
    ),
)


def version() -> None:
    print(f"pxd {pxd.__version__}")


def _print_version(wanted: bool) -> None:
    if wanted:
        version()
        raise typer.Exit


@app.callback()
def _options(
    _: Annotated[
        bool,
        typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version."),
    ] = False,
) -> None:
    pass


app.command("start", help=start.HELP, short_help="Run a node here.")(start.start)
app.command(
    "config",
    help=config.HELP,
    short_help="Save options for `pxd start`.",
    # Numbers may be negative.
    context_settings={"ignore_unknown_options": True},
)(config.config)
app.command("status", help=status.HELP, short_help="Show the cluster.")(status.status)
app.command("plan", help=plan.HELP, short_help="Plan a model for machines.")(plan.plan)
app.command("bench", help=bench.HELP, short_help="Measure the speed.")(bench.bench)
app.command("chat", help=chat.HELP, short_help="Talk to the model.")(chat.chat)
app.command("launch", help=launch.HELP, short_help="Start a coding agent.")(launch.launch)
app.command("open", help=open_page.HELP, short_help="Open the page in a browser.")(
    open_page.open_page
)
app.command("doctor", help=doctor.HELP, short_help="Run diagnostics.")(doctor.doctor)
app.command("invite", help=invite.HELP, short_help="Let another machine join.")(invite.invite)
app.command("join", help=join.HELP, short_help="Join a cluster with its code.")(join.join)
app.command("ticket", help=access.TICKET_HELP, short_help="Print a ticket for joining.")(
    access.ticket
)
app.add_typer(models.app, name="models", help="Recommend, search, pin and set up models.")
app.command("run", help=ollama_commands.RUN_HELP, short_help="Download a model and chat.")(
    ollama_commands.run
)
app.command("pull", help=ollama_commands.PULL_HELP, short_help="Download a model.")(
    ollama_commands.pull
)
app.command("list", help=listing.LIST_HELP, short_help="Show models and disks.")(
    listing.list_models
)
app.command("ls", help=listing.LIST_HELP, hidden=True)(listing.list_models)
app.command("ps", help=listing.PS_HELP, short_help="Show the loaded models.")(listing.ps)
app.command("show", help=settings.SHOW_HELP, hidden=True)(settings.show_settings)
app.command("rm", help=ollama_commands.RM_HELP, short_help="Remove models.")(ollama_commands.rm)
for verb, instead in ollama_commands.EQUIVALENTS.items():
    app.command(
        verb,
        help=f"{instead}.",
        hidden=True,
        context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    )(ollama_commands.name_equivalent)
app.command("drain", help=drain.HELP, short_help="Have a machine's memory back.")(drain.drain)
app.command("resume", help=drain.RESUME_HELP, short_help="Undo a drain.")(drain.resume)
app.command("share", help=share.HELP, short_help="Open the API to the network.")(share.share)
app.command("forget", help=forget.HELP, short_help="Forget a machine that is offline.")(
    forget.forget
)
app.add_typer(api_keys.key, name="key", help="Manage API keys.")
app.add_typer(access.cluster_key, name="cluster-key", help="Manage the cluster key.")
app.command("kick", help=access.KICK_HELP, short_help="Ban a machine from the cluster.")(
    access.kick
)
app.command("stop", help=stop.HELP, short_help="Stop the node on this machine.")(stop.stop)
app.command("restart", help=restart.HELP, short_help="Restart a node.")(restart.restart)
app.command("events", help=events.HELP, short_help="Show what has happened.")(events.events)
app.command("logs", help=logs.HELP, short_help="Show a node's log.")(logs.logs)
app.add_typer(service.app, name="service", help="Run pxd as a system service.")
app.command("update", help=installation.UPDATE_HELP, short_help="Update pxd.")(installation.update)
app.command("uninstall", help=installation.UNINSTALL_HELP, short_help="Remove pxd.")(
    installation.uninstall
)
app.command("version", help=with_examples("Show the version.", ("pxd version", "")))(version)


def main() -> None:
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # A terminal that lacks a character gets a question mark, not a traceback.
            stream.reconfigure(errors="replace")
    # The daemon needs only tokenizers; models run in processes of their own.
    without_torch()
    app()
