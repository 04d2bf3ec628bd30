"""Defines what all commands share: options, help texts, JSON output and error messages."""

import re
import shutil
import sys
import textwrap
from pathlib import Path
from typing import Annotated, NoReturn, TextIO

import msgspec
import typer

from pxd.units import parse_duration

Node = Annotated[
    str | None,
    typer.Option(
        "--node",
        metavar="URL",
        help="A node's HTTP address, here or on another machine. [env var: PXD_NODE]",
    ),
]
DataDir = Annotated[
    Path | None,
    typer.Option(
        "--data-dir",
        metavar="DIR",
        help="The data directory of a node on this machine. [env var: PXD_DATA_DIR]",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]


class CommandError(Exception):
    """Ends the command with its message, which goes to stderr in one line."""

    exit_code = 1


class UsageError(CommandError):
    """An option or a file cannot be used; the message says why."""

    exit_code = 2


def duration_option(text: str, flag: str) -> float:
    """The seconds that an option such as `--for 2h` gives. Raises `UsageError`."""
    try:
        return parse_duration(text)
    except ValueError as error:
        raise UsageError(f"{flag}: {error}") from error


def with_examples(summary: str, *examples: tuple[str, str]) -> str:
    """Build a help text from a summary and examples, given as (command line, what it does)."""
    column = min(35, max(len(command) for command, _ in examples)) + 2
    lines = []
    for command, what in examples:
        begin = f"{command:{column}}"
        if len(command) > column - 2 or not what:
            lines.append(command)
            begin = " " * column
        lines += textwrap.wrap(what, 74, initial_indent=begin, subsequent_indent=" " * column)
    # The character \b keeps the lines as they are.
    return f"{summary}\n\n\b\nExamples:\n" + "\n".join(f"  {line}" for line in lines)


def fail(message: str, code: int = 1) -> NoReturn:
    """End the command with one line on stderr."""
    print(_wrapped(f"pxd: {message}", sys.stderr), file=sys.stderr)
    raise typer.Exit(code)


def warn(message: str) -> None:
    print(_wrapped(f"! {message}", sys.stderr), file=sys.stderr)


def print_json(content: object) -> None:
    print(msgspec.json.format(msgspec.json.encode(content), indent=2).decode())


def say(result: object, text: str, *, as_json: bool) -> None:
    """Print `result` as JSON, or `text` for people."""
    if as_json:
        print_json(result)
    else:
        print_wrapped(text)


def print_wrapped(text: str) -> None:
    """Print sentences on stdout."""
    print(_wrapped(text, sys.stdout))


def _wrapped(text: str, output: TextIO) -> str:
    """Break lines that are too long for a terminal between words, but not within commands."""
    if not output.isatty():
        return text
    whole = re.sub("`[^`]+`", lambda command: command[0].replace(" ", "\0"), text)
    wrapper = textwrap.TextWrapper(
        shutil.get_terminal_size().columns, break_long_words=False, break_on_hyphens=False
    )
    return "\n".join(map(wrapper.fill, whole.split("\n"))).replace("\0", " ")
