"""`pxd drain` and `pxd resume`: take a node out of service gracefully, or put it back."""

from typing import Annotated

import typer

from pxd.cli import progress
from pxd.cli.http_client import Client
from pxd.cli.options import DataDir, Json, Node, say, with_examples
from pxd.serving.operations.types import DrainResult
from pxd.serving.status_types import ClusterStatus, NodeView
from pxd.views.formats import clean, layers

HELP = with_examples(
    "Take a node out of service: others take over its layers and its requests. It stays in the "
    "cluster and still serves the API, and is still drained after a restart.",
    ("pxd drain ben", "by name or peer id; waits until it holds nothing"),
    ("pxd drain --no-wait ben", "without waiting"),
    ("pxd resume ben", "undo it"),
)
RESUME_HELP = with_examples(
    "Put a drained node back into service.", ("pxd resume ben", "by name, peer id or id prefix")
)

Who = Annotated[str, typer.Argument(metavar="NODE", help="A name, a peer id or an id prefix.")]


def drain(
    who: Who,
    no_wait: progress.NoWait = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    client = Client(node, data_dir)
    result = client.control("drain", DrainResult, {"node": who})
    name = clean(result.node.name or result.node.id)
    say(result, f"{name} is drained; `pxd resume {name}` undoes that.", as_json=as_json)
    if not no_wait:
        progress.wait(client, lambda status: _left(status, result.node.id), quiet=as_json)
        if not as_json:
            print(f"{name} holds nothing of any model now. It is safe to stop it.")


def resume(who: Who, node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    result = Client(node, data_dir).control("resume", DrainResult, {"node": who})
    done = "is back in service" if result.changed else "was not drained"
    say(result, f"{clean(result.node.name or result.node.id)} {done}.", as_json=as_json)


def _left(status: ClusterStatus, peer: str) -> str:
    """Say what the node still holds; empty once it holds nothing. Raises
    `progress.CannotProceed`."""
    found = next((each for each in status.nodes if each.id == peer), None)
    if found is None or found.state in ("dead", "left"):
        return ""
    if not found.drained:
        return "waiting for this node to get the update"
    if found.stages:
        _check_replaceable(status, found)
        held = ", ".join(
            f"{clean(stage.model)} {layers(stage.start, stage.end)}" for stage in found.stages
        )
        return "; ".join(
            filter(None, (f"waiting for it to give up {held}", progress.loading(status)))
        )
    # The node may be about to load what is planned for it.
    chains = [chain for model in status.models for chain in (*model.pipelines, *model.retiring)]
    planned = {stage.node for chain in chains for stage in chain}
    planned |= {spare.node for model in status.models for spare in model.spares}
    return "waiting for a plan without it" if peer in planned else ""


def _check_replaceable(status: ClusterStatus, node: NodeView) -> None:
    """Raise `progress.CannotProceed` if a model cannot be served without the node and so stays on
    it."""
    for model in status.models:
        needed = any(stage.node == node.id for chain in model.retiring for stage in chain)
        if needed and not model.pipelines and model.state == "serving" and model.reason:
            name, what = clean(node.name), clean(model.name)
            raise progress.CannotProceed(
                f"{name} is drained, but {what} is still served with it, as the others cannot "
                f"serve it without {name}: {clean(model.reason)}. Start more nodes, or end it with "
                f"`pxd models stop {what}`; `pxd resume {name}` undoes the drain"
            )
