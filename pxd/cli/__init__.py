"""The `pxd` command and its subcommands, most of which talk HTTP to a daemon.

`main.py` lists the subcommands. Wording that the web page also uses belongs in `pxd.views`.
"""
