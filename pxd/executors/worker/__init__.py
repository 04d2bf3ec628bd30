"""The executor's own process.

`__main__.py` receives the daemon's commands, and the `Engine` runs their steps on a backend.
"""
