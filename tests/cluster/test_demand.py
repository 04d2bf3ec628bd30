"""The demands of all nodes are summed up by model."""

import pytest

from pxd.cluster.demand import DemandTracker
from pxd.cluster.records import ModelDemand, NodeRecord


@pytest.mark.parametrize("running", [False, True], ids=["idle", "running"])
def test_a_model_needs_the_longest_context_of_any_node(running: bool) -> None:
    records = [
        NodeRecord(
            id=name, name=name, demands=(ModelDemand("m", 1, has_running=running, tokens=size),)
        )
        for name, size in {"a": 256, "b": 32768, "c": 512}.items()
    ]
    assert DemandTracker().observe(records, 0.0)["m"].context_needed == 32768
