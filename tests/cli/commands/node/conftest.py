import logging
import sys
from collections.abc import Iterator

import pytest

from tests.cli.commands.node.fake_node import FakeNode


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeNode]:
    import pxd.daemon

    fake = FakeNode()
    monkeypatch.setitem(sys.modules, "pxd.daemon.run_daemon", fake)
    monkeypatch.setattr(pxd.daemon, "run_daemon", fake, raising=False)
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield fake
    logging.captureWarnings(capture=False)
    root.handlers[:], root.level = handlers, level
