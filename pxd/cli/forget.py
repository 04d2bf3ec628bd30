"""`pxd forget`: take a machine that will not return off the lists."""

from typing import Annotated

import typer

from pxd.cli.http_client import Client
from pxd.cli.options import DataDir, Json, Node, say, with_examples
from pxd.views.formats import clean
from pxd.views.operation_types import NodeRef

HELP = with_examples(
    "Take a machine that is offline or stopped off the status and the page, on all nodes. It keeps "
    "the cluster's key, and is back if it starts again; `pxd kick` prevents that.",
    ("pxd forget ben", "by the name that `pxd status` shows"),
)


def forget(
    who: Annotated[str, typer.Argument(metavar="NODE", help="A name, a peer id or an id prefix.")],
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    gone = Client(node, data_dir).control("forget", NodeRef, {"node": who})
    say(gone, f"{clean(gone.name)} is forgotten. It is back if it starts again.", as_json=as_json)
