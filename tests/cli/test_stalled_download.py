"""A download has its own line in the status, which does not say why it has stalled."""

from unittest.mock import Mock

import pytest

from pxd.api_types.stored import DownloadView
from pxd.views.status_rows import reason_without_progress


@pytest.mark.parametrize(("speed", "reason"), [(0, "retrying"), (1000, ""), (None, "")])
def test_stage_explains_only_a_stalled_download(speed: int | None, reason: str) -> None:
    download = DownloadView(
        node="mini", model="sums", repository="a/sums", done=1, total=2, bytes_per_s=speed
    )
    node = Mock(id="mini", stages=[Mock(state="loading", model="sums", reason="retrying")])
    model = Mock(state="loading", cause="stages")
    model.name = "sums"
    assert reason_without_progress(Mock(nodes=[node], downloads=[download]), model) == reason
