"""Progress in a log or a pipe."""

import pytest

from pxd.cli import progress
from pxd.cluster.records import FETCH_SHARE, StageReport
from pxd.views.status_types import ClusterStatus, ModelView, NodeView


def test_changed_numbers_alone_are_rarely_worth_a_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(progress.time, "monotonic", lambda: now)
    with progress.shown() as show:
        for percent in range(100):
            now = percent * progress.NUMBERS_EVERY_S / 50
            show(f"ben loads demo, {percent}% done")
        show("ben is ready")
        show("ben is ready")
    assert capsys.readouterr().err.splitlines() == [
        "  ben loads demo, 0% done",
        "  ben loads demo, 50% done",
        "  ben is ready",
    ]


def test_a_download_shows_bytes_speed_and_time_left(monkeypatch: pytest.MonkeyPatch) -> None:
    now, download_rate = 0.0, progress.DownloadRate()
    monkeypatch.setattr(progress.time, "monotonic", lambda: now)

    def shown(share: float) -> str:
        stage = StageReport(
            model="m",
            pipeline="p",
            start=0,
            end=2,
            state="loading",
            progress=share * FETCH_SHARE,
            load_step="fetch",
        )
        model = ModelView(
            name="m", state="loading", reason="", layers=4, pipelines=[], size=8 << 30
        )
        node = NodeView(
            id="x", name="ben", state="alive", device="cpu", memory_gib=8.0, stages=[stage]
        )
        status = ClusterStatus(
            self_id="x", leader=None, term=0, epoch=None, nodes=[node], models=[model]
        )
        return progress.loading(status, download_rate)

    assert shown(0.25) == "m: ben 1–2 has 1.0 GiB of 4.0 GiB"
    now = 10.0
    after = "m: ben 1–2 has 2.0 GiB of 4.0 GiB (102 MiB/s, 20 s left)"
    assert shown(0.5) == after
    now = 15.0
    assert shown(0.5) == after, "updates come only now and then"
