"""The `pxd` command and its subcommands, most of which talk HTTP to a daemon.

`main.py` lists the subcommands. Wording that the web page also uses belongs in `pxd.views`.
"""

from pxd.machine.process.lean_imports import import_quickly

import_quickly("typer")
