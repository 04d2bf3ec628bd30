"""The `pxd` command and its subcommands, most of which talk HTTP to a daemon.

`main.py` lists the subcommands. Wording that the web page also uses belongs in `pxd.views`.
"""

from pxd.machine.process.lean_imports import import_quickly
from pxd.patches import defer_typer_imports

defer_typer_imports()
import_quickly("typer")
