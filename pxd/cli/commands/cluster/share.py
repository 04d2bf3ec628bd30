"""`pxd share`: open the API and the page to other machines."""

from typing import Annotated

import typer

from pxd.api_types.operations import SharingStatus
from pxd.cli.http_client import Client
from pxd.cli.options import CommandError, DataDir, Json, Node, UsageError, build_help, print_result
from pxd.settings import data_dir_option
from pxd.views.sharing import describe_sharing

HELP = build_help(
    "Open this machine's API and web page to the network, now and after restarts. All clients then "
    "need an API key, including programs on this machine. Your own pxd commands do not.",
    ("pxd share", "then `pxd key create NAME` for each person"),
    ("pxd share --status", "show whether it is shared, and where"),
    ("pxd share --off", "stop sharing; running requests finish"),
    ("pxd share --url https://anna.tail1234.ts.net", "through a proxy, such as `tailscale serve`"),
)


def share(
    off: Annotated[bool, typer.Option("--off", help="Stop sharing.")] = False,
    url: Annotated[
        str | None,
        typer.Option(
            "--url",
            metavar="URL",
            help="The URL of a proxy in front of pxd. Requires API keys and uses this URL "
            "in their links, but opens no port.",
        ),
    ] = None,
    only_show: Annotated[
        bool, typer.Option("--status", help="Show whether pxd is shared.")
    ] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    if [off, only_show, url is not None].count(True) > 1:
        raise UsageError("use only one of --off, --url and --status")
    if url == "":
        raise UsageError("--url is empty; to remove the URL, use `pxd share --off`")
    client = Client(node, data_dir).for_managing()
    if only_show:
        status = client.control("sharing", SharingStatus)
    elif off:
        status = client.control("sharing/off", SharingStatus, {})
    else:
        status = client.control("sharing/on", SharingStatus, {"url": url or ""})
    sentences = describe_sharing(status)
    if off and status.shared:
        # The node's `--http` option keeps the API open.
        where_shared, how_to_close = sentences[0], sentences[-1]
        raise CommandError(f"{where_shared} {how_to_close}")
    dir_option = data_dir_option(data_dir) if data_dir else ""
    if status.shared and status.needs_key:
        sentences += [
            "",
            f"`pxd key create NAME{dir_option}` creates a key, with a link and a QR code.",
        ]
    is_shared_by_http_option = bool(status.http)
    if status.shared and not is_shared_by_http_option:
        sentences.append(f"It stays shared after restarts, until `pxd share --off{dir_option}`.")
    print_result(status, "\n".join(sentences), as_json=as_json)
