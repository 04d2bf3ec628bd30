"""Prints how to use the node once `pxd start` has brought it up."""

import sys
import textwrap

import pxd
from pxd.api_types.status import StartupInfo
from pxd.settings import DEMO_MODEL, Settings, data_dir_option
from pxd.views.formats import sanitize


def print_welcome(settings: Settings, started: StartupInfo, stop_hint: str) -> None:
    """Print the node's models, addresses and next commands and, on a terminal, `stop_hint`."""
    dir_option = data_dir_option(settings.data_dir)
    lines = [f"pxd {pxd.__version__} is running on {settings.name}", ""]
    if settings.is_endpoint:
        lines.append("  models  none here; requests are served by other machines")
    elif started.serves == (DEMO_MODEL,):
        lines.append(f"  model   {DEMO_MODEL}, a tiny test model that can only do sums")
        if started.better:
            command = f"pxd run {started.better}{dir_option}"
            lines.append(f"  try     {command}  (`pxd search` recommends more)")
    elif started.serves:
        lines.append(f"  models  {', '.join(map(sanitize, started.serves))}")
    lines += [
        f"  chat    pxd run{dir_option}",
        f"  status  pxd status{dir_option}",
        f"  invite  pxd invite{dir_option}  (adds another machine)",
        f"  API     {started.http}/v1",
    ]
    if started.shared:
        lines.append(f"  shared  {started.shared}/v1")
    lines.append("")
    if started.warning:
        text = sanitize(started.warning)
        lines += [textwrap.fill(text, 79, initial_indent="! ", subsequent_indent="  "), ""]
    print("\n".join(lines), flush=True)
    if sys.stdout.isatty():
        print(stop_hint, flush=True)
