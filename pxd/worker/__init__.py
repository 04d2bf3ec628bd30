"""The executor's own process, and what every backend shares in it.

`__main__.py` receives the daemon's commands, and the `Engine` runs their steps on a backend.
"""
