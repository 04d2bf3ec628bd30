"""A stand-in for the daemon that `pxd start` runs."""

import types
from typing import Any

from pxd.api_types.status import StartupInfo
from pxd.settings import Settings


class FakeNode(types.ModuleType):
    """Stands in for `run_daemon`: takes settings, says that it is up, ends as it is told."""

    def __init__(self) -> None:
        super().__init__("pxd.daemon.run_daemon")
        self.settings: Settings | None = None
        self.failure: BaseException | None = None

    async def run(self, settings: Settings, *, started: Any, start_command: str) -> None:
        self.settings = settings
        if self.failure:
            raise self.failure
        started(StartupInfo("http://127.0.0.1:8470", ("demo",), "qwen3:8b"))
