"""Plans for a device that `--tp` has made of two GPUs."""

from typing import Any

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.admin.status.limitations import list_limitations
from pxd.cluster.plan_memory import bytes_reserved_by_models, pipeline_kv_capacity
from pxd.cluster.records import Device
from pxd.planning.model import ExecutorRefusal, Sharding
from tests.control.leader import GIB, Leader, Models, description

PAIR = Device(
    kind="cuda", gpu=0, other_gpus=(1,), executors=("sglang",), tflops=100, offer=12 * GIB
)
CPU = Device(executors=("llama.cpp", "torch"), tflops=1, offer=32 * GIB)
HALVES = Sharding(units=2, kv_heads=2)


async def plan(*devices: Device, **changes: Any) -> Leader:
    """Plan six layers of 1 GiB."""
    described = replace(description(), **{"sharding": HALVES} | changes)
    leader = Leader(Models(lambda: described), a=1)
    leader.record("a", devices=devices)
    await leader.run_for(60)
    return leader


async def test_replicated_weights_and_kv_heads_count_once_per_gpu(clock: MockClock) -> None:
    halved = (await plan(PAIR)).model()
    copies = Sharding(units=2, kv_heads=1, replicated_bytes=(GIB // 6,) * 6)
    copied = (await plan(PAIR, sharding=copies)).model()
    extra = bytes_reserved_by_models([copied]) - bytes_reserved_by_models([halved])
    assert extra["a"] == pytest.approx(GIB, rel=0.001)
    [pipeline] = halved.pipelines
    assert pipeline_kv_capacity(halved, pipeline) == 2 * pipeline_kv_capacity(copied, pipeline)
    too_large = await plan(PAIR, sharding=replace(HALVES, replicated_bytes=(GIB,) * 6))
    assert not too_large.model().pipelines


async def test_model_planned_on_joined_gpus_lists_no_limitations(clock: MockClock) -> None:
    leader = await plan(PAIR, CPU)
    assert leader.model().placements == ((("a", 0, 6),),)
    assert not list_limitations(leader.model(), leader.cluster.members)


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"gguf": True}, id="GGUF"),
        pytest.param({"sharding": Sharding(units=3)}, id="three heads"),
        pytest.param({"refusals": (ExecutorRefusal("sglang"),)}, id="refused"),
    ],
)
async def test_model_without_tensor_parallel_support_suggests_unsetting_tp(
    changes: dict[str, Any], clock: MockClock
) -> None:
    leader = await plan(PAIR, CPU, **changes)
    assert leader.model().placements == ((("a#1", 0, 6),),)
    [note] = list_limitations(leader.model(), leader.cluster.members)
    assert "pxd config tp --unset" in note
    leader = await plan(PAIR, **changes)
    assert "pxd config tp --unset" in leader.reason()
