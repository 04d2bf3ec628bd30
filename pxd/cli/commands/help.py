"""`pxd help`: show a guide or a command's help in the terminal."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from typing import Annotated, Any

import typer

from pxd import docs
from pxd.cli.options import UsageError, build_help
from pxd.cli.output import has_unicode, show

HELP = build_help(
    "Read a guide, show a command's help, or search the guides. While it runs, pxd also serves "
    "them at http://127.0.0.1:8470/docs.",
    ("pxd help", "list the guides and commands"),
    ("pxd help quickstart", "read a guide"),
    ("pxd help pull", "the same as `pxd pull --help`"),
    ("pxd help gated model", "search the guides"),
)
MAX_RESULTS = 5


def show_help(
    context: typer.Context,
    topic: Annotated[
        list[str] | None,
        typer.Argument(metavar="TOPIC", help="A guide, a command, or text to search for."),
    ] = None,
) -> None:
    root = context.find_root()
    if not topic:
        print(f"{root.get_help()}\n\nGuides (read one with `pxd help NAME`):")
        for name, title in docs.titles().items():
            print(f"  {name:17}{title}")
    elif (name := " ".join(topic).lower()) in docs.titles():
        _show_guide(docs.read(name))
    elif command := _find_command(root, topic):
        print(command.get_help())
    else:
        _show_results(" ".join(topic))


def _find_command(context: Any, names: list[str]) -> Any:
    """Return the Typer context of a command such as `key create`, or None if it is unknown."""
    for name in names:
        command = getattr(context.command, "commands", {}).get(name)
        if command is None:
            return None
        context = command.context_class(command, context, name, **command.context_settings)
    return context


def _show_results(query: str) -> None:
    from rich.padding import Padding
    from rich.text import Text

    results = docs.search(query)[:MAX_RESULTS]
    if not results:
        raise UsageError(f"nothing in the guides matches {query!r}; `pxd help` lists the topics")
    for result in results:
        title = Text.assemble((result.heading, "bold"), f"  (pxd help {result.topic})")
        show(title, Padding(result.text, (0, 0, 1, 2)))


def _show_guide(markdown: str) -> None:
    """Render a guide on a terminal, in a pager if possible. A pipe gets plain Markdown."""
    # A terminal cannot follow links between guides.
    text = re.sub(r"\[([^\]]+)\]\(([\w-]+)\.md[^)]*\)", r"\1 (`pxd help \2`)", markdown)
    text = re.sub(r"\[([^\]]+)\]\(#[^)]*\)", r"\1", text)
    if not sys.stdout.isatty():
        sys.stdout.write(text)
        return
    from pxd.cli.commands.guide_view import render_guide

    pager = shlex.split(os.environ.get("PAGER", "less"))
    if pager and shutil.which(pager[0]) and has_unicode():
        # As git does: keep colors, and do not page what fits the screen.
        subprocess.run(pager, input=render_guide(text).encode(), env={"LESS": "FRX", **os.environ})
    else:
        sys.stdout.write(render_guide(text))
