"""Prints how to use the node once `pxd start` has brought it up."""

import sys
import textwrap

import pxd
from pxd.settings import DEMO_MODEL, Settings, data_dir_option
from pxd.views.formats import clean
from pxd.views.status_types import Started


def welcome(settings: Settings, started: Started, end: str) -> None:
    """`end` says how to end the node."""
    which = data_dir_option(settings.data_dir)
    lines = [f"pxd {pxd.__version__}: node {settings.name} is up", ""]
    if settings.is_endpoint:
        lines.append("  models  none here; requests are served by other machines")
    elif started.serves == (DEMO_MODEL,):
        lines.append(f"  model   {DEMO_MODEL}, a tiny test model that can only do sums")
        if started.better:
            command = f"pxd run {started.better}{which}"
            lines.append(f"  try     {command}  (`pxd search` recommends more)")
    elif started.serves:
        lines.append(f"  models  {', '.join(map(clean, started.serves))}")
    lines += [
        f"  chat    pxd run{which}",
        f"  status  pxd status{which}",
        f"  invite  pxd invite{which}  (adds another machine)",
        f"  API     {started.http}/v1",
        *([f"  shared  {started.shared}/v1"] if started.shared else []),
        "",
    ]
    if started.warning:
        text = clean(started.warning)
        lines += [textwrap.fill(text, 79, initial_indent="! ", subsequent_indent="  "), ""]
    print("\n".join(lines), flush=True)
    if sys.stdout.isatty():
        print(end, flush=True)
