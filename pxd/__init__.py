"""pxd: decentralised LLM inference. Every node runs the same daemon; any node answers."""

from typing import TYPE_CHECKING

__version__: str

if not TYPE_CHECKING:

    def __getattr__(name: str) -> str:
        """Find the version on first use: that may run git, and most commands never need it."""
        if name != "__version__":
            raise AttributeError(f"module 'pxd' has no attribute {name!r}")
        from pxd.version import find_version

        return globals().setdefault(name, find_version())
