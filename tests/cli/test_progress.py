"""Progress in a log or a pipe."""

import pytest

from pxd.api_types.status import Progress
from pxd.cli import progress


def test_piped_spinner_throttles_updates_that_change_only_numbers(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(progress.time, "monotonic", lambda: now)
    with progress.open_spinner() as show:
        for percent in range(100):
            now = percent * progress.LOG_INTERVAL_S / 50
            show(f"ben loads demo, {percent}% done")
        show("ben is ready")
        show("ben is ready")
    assert capsys.readouterr().err.splitlines() == [
        "  ben loads demo, 0% done",
        "  ben loads demo, 50% done",
        "  ben is ready",
    ]


@pytest.mark.parametrize("share", ["", " for annas-macbook"], ids=["whole", "share"])
@pytest.mark.parametrize("width", [40, 80])
def test_progress_bar_fits_the_terminal_width(width: int, share: str) -> None:
    state = Progress("Downloading " + "x" * 99, 50, f"2.0 of 4.0 GiB{share}, 20 s left")
    line = progress.spinner_text(state, width).plain
    assert len(line) <= width - 2
    assert line.count("━") == line.count("─") > 0
    assert width < 80 or line.endswith(state.note)
