"""`pxd models add` and `remove`: fetch the files of a model, and delete them."""

import shlex
from typing import TypeVar

import typer

from pxd.cli import progress
from pxd.cli.http_client import Client
from pxd.cli.models.options import (
    Adapter,
    Called,
    Model,
    Quantize,
    checked_bits,
    known_model,
    resolved_model,
)
from pxd.cli.options import (
    DataDir,
    Json,
    Node,
    say,
    with_examples,
)
from pxd.views.formats import clean
from pxd.views.progress import Progress
from pxd.views.status_types import AddedView, ClusterStatus, Removed
from pxd.views.stored import removal_sentences

ADD_HELP = with_examples(
    "Fetch all files of a model to this node, from other nodes or from the hub, so that others can "
    "fetch what they need from here. This does not load the model.",
    ("pxd models add Qwen/Qwen3-8B", "waits until it is here"),
    ("pxd models add ~/models/tiny", "a directory on this machine; it stays where it is"),
    ("pxd models add Qwen/Qwen3-8B --quantize 4", "makes Qwen3-8B-4bit of it"),
)
REMOVE_HELP = with_examples(
    "Remove a model from all machines, with all that pxd downloaded, fetched or made of it. Files "
    "that you or other programs put there stay. Running answers end first. A machine that is "
    "offline follows when it returns.",
    ("pxd models remove Qwen3-8B", "by the name that `pxd models list` shows"),
)

ResponseT = TypeVar("ResponseT")


def add(
    name: Model,
    adapter: Adapter = None,
    called: Called = "",
    quantize: Quantize = None,
    no_wait: progress.NoWait = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    model = resolved_model(name, adapter, called)
    body = {"model": model, "name": called, "quantize": checked_bits(quantize)}
    result = fetch(Client(node, data_dir), body, wait=not no_wait, quiet=as_json)
    state = "on this node" if result.state == "here" else "on its way to this node"
    model = clean(result.name)
    text = f"{model} is {state}. Requests load it; `pxd models use {shlex.quote(model)}` pins it."
    say(result, text, as_json=as_json)


def fetch(client: Client, body: object, *, wait: bool, quiet: bool) -> AddedView:
    """Add a model to the node and, if `wait` is set, show the progress until it is there."""
    added = call_with_progress(client, "add", AddedView, body, quiet=quiet)
    for note in added.notes:
        typer.echo(clean(note), err=True)
    if not wait:
        return added
    status = progress.wait(client, lambda status: _until_here(status, added.name), quiet=quiet)
    return next(each for each in status.added if each.name == added.name)


def remove(name: Model, node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    client, body = Client(node, data_dir), {"model": known_model(name)}
    text = f"removing {clean(name)}; answers that are running end first"
    with progress.while_waiting(client, lambda _: text, quiet=as_json):
        result = client.control("models/remove", Removed, body, no_timeout=True)
    say(result, "\n".join(removal_sentences(result)), as_json=as_json)
    if any(each.error for each in result.copies):
        raise typer.Exit(1)


def call_with_progress(
    client: Client, verb: str, kind: type[ResponseT], body: object, *, quiet: bool
) -> ResponseT:
    """Call a route that makes the daemon look up a model, which takes minutes for a large one."""

    def state(status: ClusterStatus) -> str | Progress:
        # The model's name is not known yet.
        names = [each.model for each in status.downloads if each.node == status.self_id]
        names += [each.name for each in status.added if each.state == "fetching"]
        bars = (status.progress[name] for name in names if name in status.progress)
        return next(bars, None) or ("Checking the model" if status.describing else Progress())

    with progress.while_waiting(client, state, quiet=quiet):
        return client.control(f"models/{verb}", kind, body, no_timeout=True)


def _until_here(status: ClusterStatus, name: str) -> str | Progress:
    view = next((each for each in status.added if each.name == name), None)
    if view is None:
        raise progress.CannotProceed(f"{clean(name)} was removed meanwhile")
    if view.state == "failed":
        raise progress.CannotProceed(f"{clean(name)} cannot be fetched: {clean(view.reason)}")
    return "" if view.state == "here" else status.progress.get(name, Progress())
