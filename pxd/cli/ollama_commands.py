"""`pxd run`, `pull` and `rm`, and what to say to the other commands that Ollama's users type."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from pxd.cli.chat.command import Images, first_message, read_piped, talk
from pxd.cli.chat.conversation import Conversation
from pxd.cli.find_daemon import NotRunning, find_daemon
from pxd.cli.http_client import Client, DaemonError
from pxd.cli.join import start_here
from pxd.cli.models import add_remove
from pxd.cli.models.options import Model, known_model, resolved_model
from pxd.cli.options import DataDir, Json, Node, UsageError, with_examples
from pxd.settings import data_dir_option

RUN_HELP = with_examples(
    "Chat with a model. It is downloaded if no machine has it, loaded on demand, and unloaded when "
    "idle. If no node runs here, one is started.",
    ("pxd run qwen3:8b", "a conversation, until Ctrl-D"),
    ('pxd run qwen3:8b "What is 2 + 3?"', "one reply"),
    ('pxd run qwen3:8b "Sum up:" < notes', "the prompt, then the standard input"),
    ('pxd run qwen3.5:9b "Read ./a.png"', "a path in the prompt attaches an image"),
)
PULL_HELP = with_examples(
    "Download a model to this machine, without loading it. The same as `pxd models add`.",
    ("pxd pull qwen3:8b", "a name from `pxd models`"),
    ("pxd pull unsloth/Qwen3-4B-GGUF:Q4_K_M", "a GGUF file of Hugging Face"),
)
RM_HELP = with_examples(
    "Remove models from all machines. The same as `pxd models remove`.",
    ("pxd rm qwen3:8b", "by the name that `pxd list` shows"),
)
EQUIVALENTS = {
    "serve": "`pxd start` runs a node here; `pxd service install` keeps one running",
    "cp": "`pxd models set MODEL --alias NAME` gives a model another name",
    "create": "`pxd models set MODEL --system TEXT --alias NAME` sets what a Modelfile does, and "
    "`pxd pull FILE.gguf` imports a file",
    "push": "the machines of a cluster fetch models from each other, and pxd uploads none",
}
"""Ollama's commands that pxd lacks, and what to do instead."""


def run(
    name: Annotated[
        str | None, typer.Argument(metavar="[MODEL]", help="Without one, the default model.")
    ] = None,
    prompt: Annotated[
        list[str] | None, typer.Argument(metavar="[PROMPT]", help="What to ask.")
    ] = None,
    node: Node = None,
    data_dir: DataDir = None,
    images: Images = None,
) -> None:
    client = Client(node, data_dir)
    # A mistyped path starts no node.
    source, first = name and resolved_model(name), first_message(prompt, images, read_piped())
    _start_if_needed(node, data_dir)
    if not name:
        return talk(Conversation(client, {}), first, data_dir)
    try:
        model = client.model(known_model(name)).id
    except DaemonError as error:
        if error.code != "model_not_found":
            raise
        model = add_remove.fetch(client, {"model": source}, wait=True, quiet=False).name
    return talk(Conversation(client, {"model": model}), first, data_dir)


def _start_if_needed(node: str | None, data_dir: Path | None) -> None:
    try:
        find_daemon(node, data_dir)
    except NotRunning as error:
        start_here(data_dir, None)
        stop = f"pxd stop{data_dir_option(error.data_dir)}"
        print(f"A node now runs here in the background; `{stop}` ends it.", file=sys.stderr)


def pull(name: Model, node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    add_remove.add(name, node=node, data_dir=data_dir, as_json=as_json)


def rm(
    names: Annotated[
        list[str], typer.Argument(metavar="NAME...", help="As `pxd list` shows them.")
    ],
    node: Node = None,
    data_dir: DataDir = None,
) -> None:
    for name in names:
        add_remove.remove(name, node, data_dir)


def name_equivalent(context: typer.Context) -> None:
    verb = context.info_name or ""
    raise UsageError(f"there is no `pxd {verb}`: {EQUIVALENTS[verb]}")
