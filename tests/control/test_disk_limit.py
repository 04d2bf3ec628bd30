"""A node gets no more layers than its disk can store."""

import pytest

from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.cluster.records import Device, NodeRecord
from pxd.control.inputs import inputs_from_records
from pxd.planning.model import ModelCost

COST = ModelCost(
    layer_bytes=(100,) * 10,
    embedding_bytes=150,
    lm_head_bytes=150,
    tied=False,
    kv_bytes_per_token=(1,) * 10,
    splits=tuple(range(1, 10)),
    gguf=True,
)


@pytest.mark.parametrize(
    ("free", "held", "limit"),
    [
        pytest.param(1400, ModelOnDisk("other"), None, id="room-for-all"),
        pytest.param(600, ModelOnDisk("other", managed_bytes=500), 4, id="small-disk"),
        pytest.param(100, ModelOnDisk("other", "a", spare_bytes=500), 4, id="spare-layers"),
        pytest.param(1400, ModelOnDisk("other", "a", missing_bytes=800), 4, id="other-download"),
        pytest.param(100, ModelOnDisk("m", managed_bytes=500), 4, id="during-the-download"),
        pytest.param(
            0, ModelOnDisk("m", num_layers=10, layer_ranges=((0, 10),)), None, id="users-file"
        ),
    ],
)
def test_the_disk_limits_the_layers(free: int, held: ModelOnDisk, limit: int | None) -> None:
    device = Device(executors=("llama.cpp",), offer=8 << 30)
    record = NodeRecord(id="a", name="a", devices=(device,), free_disk_bytes=free, models=(held,))
    assert inputs_from_records("m", COST, [record]).offers[0].max_layers == limit
