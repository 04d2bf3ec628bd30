import logging
import sys
from collections.abc import Iterator

import pytest

from tests.cli.commands.node.fake_node import FakeNode


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeNode]:
    import pxd.daemon

    fake = FakeNode()
    # A start changes these for its whole process.
    monkeypatch.chdir(".")
    monkeypatch.setattr(sys, "argv", sys.argv[:])
    monkeypatch.setattr(sys, "orig_argv", sys.orig_argv[:])
    monkeypatch.setitem(sys.modules, "pxd.daemon.run_daemon", fake)
    monkeypatch.setattr(pxd.daemon, "run_daemon", fake, raising=False)
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield fake
    logging.captureWarnings(capture=False)
    root.handlers[:], root.level = handlers, level
