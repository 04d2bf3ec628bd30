"""`pxd open`: open the node's page in a browser, signed in, so that it may change things."""

import html
import os
import sys
import webbrowser
from pathlib import Path
from typing import Annotated

import typer

from pxd.atomic_write import write_atomically
from pxd.cli.autostart import start_if_needed
from pxd.cli.find_daemon import find_daemon_with_token, local_data_dir, normalize_node_url
from pxd.cli.options import DataDir, Node, build_help

HELP = build_help(
    "Open the web page in your browser, signed in as the owner, so that you can manage models, "
    "machines and API keys. If this machine has no browser, print a single-use link instead.",
    ("pxd open", ""),
    (
        "ssh -L 8470:127.0.0.1:8470 anna",
        "for a remote machine: run `pxd open` in that session, and open the link locally",
    ),
    ("pxd open --url https://anna.example", "print a link for a TLS proxy"),
)


def open_page(
    url: Annotated[
        str | None,
        typer.Option(
            "--url", metavar="URL", help="Print a link for this address, such as a proxy."
        ),
    ] = None,
    node: Node = None,
    data_dir: DataDir = None,
) -> None:
    client = start_if_needed(node, data_dir)
    base = normalize_node_url(url) if url else find_daemon_with_token(node, data_dir).url
    path = client.control("sign-in", dict[str, str], {})["path"]
    # Where there is no desktop, Python may start a browser that takes the terminal.
    desktop = sys.platform == "darwin" or os.environ.keys() & {"DISPLAY", "WAYLAND_DISPLAY"}
    if desktop and not url and _open_privately(base + path, local_data_dir(data_dir)):
        # A browser in a sandbox, such as a snap, may not read the file.
        print("Opened your browser. Only if it does not show the web page:")
    print(f"Open this link within 5 minutes. It works once:\n\n  {base}{path}")


def _open_privately(link: str, data_dir: Path) -> bool:
    """Open `link` through a private file that redirects. Return whether a browser was started.

    All users of the machine can read a browser's arguments, so the link must not be among them.
    """
    file = data_dir.absolute() / "sign-in.html"
    content = f'<!doctype html><meta http-equiv="refresh" content="0;url={html.escape(link)}">'
    try:
        write_atomically(file, content.encode())
    except OSError:
        return False  # With a full disk, the printed link still works.
    return webbrowser.open(file.as_uri())
