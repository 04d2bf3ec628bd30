"""Defines what all commands share: options, help texts, JSON output and error messages."""

import re
import shutil
import sys
import textwrap
from pathlib import Path
from typing import Annotated, Any, NoReturn, TextIO

import msgspec
import typer
from typer.core import TyperCommand

from pxd.units import parse_duration
from pxd.views.messages import wrap_message

Node = Annotated[
    str | None,
    typer.Option(
        "--node",
        metavar="URL",
        help="URL of the machine to use.  [env var: PXD_NODE]",
    ),
]
DataDir = Annotated[
    Path | None,
    typer.Option(
        "--data-dir",
        metavar="DIR",
        help="Data directory of pxd on this machine.  [env var: PXD_DATA_DIR]",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Output JSON.")]


class CommandError(Exception):
    """Ends the command with its message, which goes to stderr in one line."""

    exit_code = 1


class UsageError(CommandError):
    """An option or a file cannot be used; the message says why."""

    exit_code = 2


def help_row(option: Any, ctx: Any) -> tuple[str, str] | None:
    """Return an option's flags and help, without the range that Typer adds: [1<=x<=50]."""
    row = option.get_help_record(ctx)
    if row is None:
        return None
    flags, text = row
    return flags, re.sub(r"  \[\S*x[<>]\S+\]$|; \S*x[<>]\S+(?=\]$)", "", text)


class PlainHelp(TyperCommand):
    """A command whose help shows arguments the usual way. Typer adds braces and Python's types."""

    def collect_usage_pieces(self, ctx: Any) -> list[str]:  # noqa: ARG002
        arguments = (param for param in self.params if param.param_type_name == "argument")
        return [
            "[OPTIONS]",
            *(f"{arg.metavar}" if arg.required else f"[{arg.metavar}]" for arg in arguments),
        ]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        sections: dict[str, list[tuple[str, str]]] = {}
        for param in self.get_params(ctx):
            if param.param_type_name == "argument":
                sections.setdefault("Arguments", []).append(
                    (str(param.metavar), getattr(param, "help", ""))
                )
            elif row := help_row(param, ctx):
                title = self.section_of(ctx, param.name)
                if title:
                    sections.setdefault(title, []).append(row)
        for title in sorted(sections, key=lambda title: title not in ("Arguments", "Options")):
            with formatter.section(title):
                formatter.write_dl(sections[title])

    def section_of(self, ctx: Any, option: str | None) -> str:  # noqa: ARG002
        """Return the heading to list an option under, or "" to hide the option."""
        return "Options"


def parse_duration_option(text: str, flag: str) -> float:
    """Parse an option such as `--for 2h` into seconds. Raises `UsageError`."""
    try:
        return parse_duration(text)
    except ValueError as error:
        raise UsageError(f"{flag}: {error}") from error


def build_help(summary: str, *examples: tuple[str, str]) -> str:
    """Build a help text from a summary and examples, given as (command line, what it does)."""
    column = min(35, max(len(command) for command, _ in examples)) + 2
    lines = []
    for command, description in examples:
        prefix = f"{command:{column}}"
        if len(command) > column - 2 or not description:
            lines.append(command)
            prefix = " " * column
        lines += textwrap.wrap(
            description, 74, initial_indent=prefix, subsequent_indent=" " * column
        )
    # The character \b tells Typer not to rewrap the paragraph.
    return f"{summary}\n\n\b\nExamples:\n" + "\n".join(f"  {line}" for line in lines)


def fail(message: str, code: int = 1) -> NoReturn:
    """End the command with a message on stderr."""
    print(_wrap_lines(f"pxd: {message}", sys.stderr), file=sys.stderr)
    raise typer.Exit(code)


def warn(message: str) -> None:
    print(_wrap_lines(f"! {message}", sys.stderr), file=sys.stderr)


def print_json(content: object) -> None:
    print(msgspec.json.format(msgspec.json.encode(content), indent=2).decode())


def print_result(result: object, text: str, *, as_json: bool) -> None:
    """Print `result` as JSON, or `text` for people."""
    if as_json:
        print_json(result)
    else:
        print_wrapped(text)


def print_wrapped(text: str) -> None:
    """Print sentences on stdout."""
    print(_wrap_lines(text, sys.stdout))


def _wrap_lines(text: str, output: TextIO) -> str:
    return wrap_message(text, shutil.get_terminal_size().columns) if output.isatty() else text
