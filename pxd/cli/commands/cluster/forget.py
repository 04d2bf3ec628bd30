"""`pxd forget`: take a machine that will not return off the lists."""

from typing import Annotated

import typer

from pxd.api_types.operations import NodeRef
from pxd.cli.http_client import Client
from pxd.cli.options import DataDir, Json, Node, build_help, print_result
from pxd.views.formats import sanitize

HELP = build_help(
    "Remove an offline or stopped machine from `pxd status` and the web page, on all machines. It "
    "reappears if it starts again; `pxd kick` prevents that.",
    ("pxd forget ben", ""),
)


def forget(
    who: Annotated[
        str, typer.Argument(metavar="MACHINE", help="A name, a peer id or an id prefix.")
    ],
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    gone = Client(node, data_dir).control("forget", NodeRef, {"node": who})
    print_result(
        gone, f"Forgot {sanitize(gone.name)}. It will reappear if it starts again.", as_json=as_json
    )
