from pathlib import Path

import pytest

from pxd.cli.commands.batch import window
from tests.cli.commands.batch.jobs import JobFiles


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> JobFiles:
    for name in ("MIN_PAUSE_S", "MAX_PAUSE_S", "MAX_RETRY_AFTER_S"):
        monkeypatch.setattr(window, name, 0.005)
    return JobFiles(tmp_path)
