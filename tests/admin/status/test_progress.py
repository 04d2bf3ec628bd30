"""What a waiting request is told of its model's load."""

import pytest

from pxd.api_types.status import Progress
from pxd.cluster.records import NodeRecord
from pxd.cluster.reports import StageReport
from pxd.serving.model_state.progress import ModelProgress
from tests.serving.views import Member, view


async def test_load_progress_names_offline_node_that_served_the_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage = StageReport(model="big", pipeline="p", start=0, end=4, state="ready")
    members = {
        "a": Member(NodeRecord(id="a", name="anna", stages=(stage,))),
        "b": Member(NodeRecord(id="b", name="ben", stages=(stage,)), "dead"),
    }
    progress = ModelProgress(view("a", members))
    monkeypatch.setattr(progress, "poll", lambda name: Progress(f"Loading {name}"))
    assert str(progress.poll_for_request("big")) == "ben is offline. Loading big"
    assert str(progress.poll_for_request("other")) == "Loading other"
