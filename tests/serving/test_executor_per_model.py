"""SGLang runs what it can, and PyTorch the rest: in descriptions, in plans and in stages."""

from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.admin.status.view import _list_problems
from pxd.cluster.causes import Cause
from pxd.cluster.engine_failure import EngineFailure
from pxd.cluster.model_choice import MIN_TIME_STAMP
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.model_status import model_status
from pxd.cluster.plans import Plan
from pxd.cluster.records import Device, Downgrade
from pxd.cluster.reports import FastPath, StageReport
from pxd.control.inputs import inputs_from_members
from pxd.executors.merge_descriptions import merge_descriptions
from pxd.executors.protocol import (
    ExecutorDied,
    ExecutorError,
    GpuUnusable,
    LoadSpec,
    ModelRefused,
    StageInfo,
)
from pxd.model_options import ModelOptions
from pxd.planning.model import ExecutorRefusal
from pxd.planning.result import ReplanInputs
from pxd.serving.devices import lost_gpus
from pxd.serving.model_manager.specs import combine_costs
from pxd.serving.pipeline.failure_handler import RETRY_UNCOUNTED_S
from tests.control.leader import GIB, Leader, Models, description
from tests.serving.harness import ArithmeticExecutor, ServingCluster, ServingNode

GPU = Device(kind="cuda", tflops=1.0, executors=("sglang", "torch"))
FAILURE = EngineFailure("error", "a", "sglang", 0, 6, "no nvcc")
NO = ExecutorError("no such layers")


def test_merge_descriptions_takes_larger_sizes_and_records_refusals() -> None:
    torch = replace(description(3), kv_bytes_per_token=(4, 0, 9), state_bytes=(0, 7, 0))
    sglang = replace(description(3), kv_bytes_per_token=(6, 6, 6), splits=())
    sglang = replace(sglang, layer_bytes=(2 * GIB,) * 3)
    both = merge_descriptions({"sglang": sglang, "torch": torch})
    assert both == replace(torch, kv_bytes_per_token=(6, 6, 9), layer_bytes=sglang.layer_bytes)
    for refusing, other in (("sglang", torch), ("torch", sglang)):
        found = merge_descriptions({"sglang": sglang, "torch": torch, refusing: NO})
        refusals = (ExecutorRefusal(refusing, "no such layers"),)
        assert found == replace(other, refusals=refusals)
    with pytest.raises(ExecutorError, match="no such layers"):
        merge_descriptions({"sglang": ExecutorError("another reason"), "torch": NO})


@pytest.mark.parametrize(
    ("changes", "words"),
    [({"hidden_size": 2}, "incompatible"), ({"context": 100}, "only 100")],
)
def test_merge_descriptions_rejects_sglang_on_shape_or_context_mismatch(
    changes: dict[str, Any], words: str
) -> None:
    answers = {"sglang": replace(description(), **changes), "torch": description()}
    [refusal] = merge_descriptions(answers).refusals
    assert refusal.executor == "sglang"
    assert words in refusal.reason


class Float8(Models):
    """6 GiB on SGLang, and 12 GiB on PyTorch."""

    async def spec(self, name: str, options: ModelOptions, *_: object) -> ModelSpec:
        spec = await super().spec(name, options)
        cost = replace(spec.cost, expansion=2.0)
        return replace(spec, cost=cost)


async def test_downgrade_from_sglang_replans_with_pytorchs_larger_weights(clock: MockClock) -> None:
    leader = Leader(Float8(description), a=12, b=12)
    for name in "ab":
        leader.device(name, GPU)
    await leader.run_for(5)
    assert [len(line.stages) for line in leader.model().pipelines] == [1]
    leader.obey()
    for name in "ab":
        leader.record(
            name, stages=(), downgrades=(Downgrade("sums", replace(FAILURE, machine=name)),)
        )
    await leader.run_for(5)
    assert [len(line.stages) for line in leader.model().pipelines] == [2]
    [problem] = _list_problems(leader.cluster.members["a"].record, {}, leader.plan)
    assert "SGLang): no nvcc" in problem


def test_plan_inputs_reflect_executor_refusals_and_running_executor() -> None:
    leader = Leader(Models(description), a=12)
    cpu = Device(executors=("torch",), offer=GIB)
    leader.record("a", devices=(GPU, cpu))
    plain = replace(combine_costs(description(), None), expansion=2.0)

    def offers(*refusing: str) -> list[tuple[float, bool, bool]]:
        cost = replace(plain, refusals=tuple(map(ExecutorRefusal, refusing)))
        found = inputs_from_members("sums", cost, leader.cluster.members).offers
        return [(each.expansion, each.skips_layers, bool(each.host)) for each in found]

    assert offers() == [(1.0, False, False), (2.0, True, False)]
    assert offers("sglang") == [(2.0, True, False)] * 2
    [gpu, _] = inputs_from_members("sums", plain, leader.cluster.members).offers
    assert gpu.overhead == GIB  # for graphs and workspaces
    assert offers("torch") == [(1.0, False, False)]
    report = StageReport(
        model="sums", pipeline="p", start=0, end=6, state="ready", executor="torch"
    )
    leader.record("a", stages=(report,))
    assert offers()[0] == (2.0, False, False)


def node_with(cluster: ServingCluster, **failures: Exception) -> ServingNode:
    """Node a, with a GPU on which these executors fail to load."""

    class Failing(ArithmeticExecutor):
        async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
            if self.kind in failures:
                raise failures[self.kind]
            return await super().load(spec, progress)

    cluster.update("a", devices=(GPU,))
    cluster.nodes["a"].executor_type = Failing
    return cluster.nodes["a"]


def kinds(node: ServingNode) -> list[str]:
    return [executor.kind for executor in node.executors]


@pytest.mark.parametrize("error", [ExecutorError, ModelRefused, ExecutorDied])
async def test_pytorch_takes_over_at_once_if_sglang_fails_to_load(
    clock: MockClock, error: type[Exception]
) -> None:
    async with ServingCluster("a").running() as cluster:
        node, began = (
            node_with(cluster, sglang=error("no nvcc")),
            trio.current_time(),
        )
        await cluster.ready(cluster.publish("a"))
        assert trio.current_time() - began < 0.5
        [report] = cluster.members["a"].record.stages
        assert (report.executor, report.num_restarts, report.reason) == ("torch", 0, "")
        [path] = report.fast_paths
        assert path == FastPath("SGLang", "no nvcc", "load")
        assert [each.model for each in cluster.members["a"].record.downgrades] == ["sums"]
        node.executors[-1].die("killed")
        await trio.sleep(5)
        assert kinds(node) == ["sglang", "torch", "torch"]
        assert not cluster.members["a"].record.quarantined


async def test_pinning_a_model_that_runs_on_the_fallback_keeps_its_downgrade(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with ServingCluster("a").running() as cluster:
        node = node_with(cluster, sglang=ExecutorError("no nvcc"))
        await cluster.ready(cluster.publish("a"))
        monkeypatch.setattr(SettingsTable, "pin_stamp_of", lambda *_: MIN_TIME_STAMP)
        node.stages.publish_metrics()
        assert node.stages.failures.history_of(node.view.plan.models[0]).num_failures == 0
        assert [each.model for each in node.view.record.downgrades] == ["sums"]
        assert node.stages.failures.has_active_fallbacks


async def test_unusable_gpu_is_reported_and_sglang_is_used_after_recovery(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        node = node_with(cluster, sglang=ExecutorError("no GPU"), torch=GpuUnusable("error 999"))
        plan = cluster.publish("a")
        await trio.sleep(2.5 * RETRY_UNCOUNTED_S)
        assert kinds(node) == ["sglang", "torch"] * 3
        assert cluster.members["a"].record.devices[0].lost
        assert not cluster.members["a"].record.quarantined
        assert model_status(plan.models[0], cluster.members).state == "interrupted"
        assert "is gone or unusable: error 999" in cluster.members["a"].record.problem
        node_with(cluster)
        await cluster.ready(plan)
        assert (kinds(node)[-1], cluster.members["a"].record.problem) == ("sglang", "")
        assert not cluster.members["a"].record.downgrades


async def test_model_that_is_too_large_for_the_fallback_reports_the_engines_failure(
    clock: MockClock,
) -> None:
    leader = Leader(Float8(description), a=12)
    leader.device("a", GPU)
    leader.record("a", downgrades=(Downgrade("sums", FAILURE),))
    await leader.run_for(5)
    assert leader.reason().startswith("sums failed on a (layers 1–6, SGLang): no nvcc")


async def test_sglang_is_tried_again_later_if_the_fallback_has_no_room(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        node = node_with(cluster, sglang=ExecutorError("no nvcc"), torch=ExecutorError("no"))
        plan = cluster.publish("a")
        await trio.sleep(0.1)
        [downgrade] = node.view.record.downgrades
        cause = Cause("engine-failed", failures=(downgrade.failure,))
        unplaced = replace(plan.models[0], state="waiting", cause=cause, pipelines=())
        node.take(replace(plan, models=(unplaced,)))
        await trio.sleep(5)
        assert [entry.failure for entry in node.view.record.quarantined] == [downgrade.failure]
        await trio.sleep(60)
        assert not node.view.record.quarantined
        assert not node.view.record.downgrades


async def test_a_lost_gpus_layers_go_to_the_cpu_unless_they_still_run(clock: MockClock) -> None:
    leader = Leader(Models(description), a=12)
    gpu = replace(GPU, bandwidth=100.0, offer=12 * GIB)
    cpu = replace(gpu, kind="cpu", executors=("torch",), bandwidth=10.0)

    async def planned_devices() -> list[int]:
        await leader.run_for(5)
        return [stage.device for line in leader.model().pipelines for stage in line.stages]

    leader.record("a", devices=(gpu, cpu))
    assert await planned_devices() == [0]
    leader.obey()
    leader.record("a", devices=(replace(gpu, lost=True), cpu))
    assert await planned_devices() == [0]
    [report] = leader.cluster.members["a"].record.stages
    leader.record("a", stages=(replace(report, state="failed"),))
    assert await planned_devices() == [1]
    leader.obey()
    leader.record("a", devices=(gpu, cpu))
    await leader.run_for(60)
    assert await planned_devices() == [0]


async def test_retry_lost_gpus_clears_lost_flag_once_measure_device_succeeds(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lost_gpus, "measure_device", AsyncMock(side_effect=[GpuUnusable(), GPU]))
    async with ServingCluster("a").running() as cluster:
        view = node_with(cluster).view
        lost_gpus.mark_gpu_lost(view, 0, "error 999")
        for is_lost in (True, False):
            with trio.move_on_after(1.5 * lost_gpus.RETRY_S):
                await lost_gpus.retry_lost_gpus(view, view.record.devices)
            assert view.record.devices[0].lost == bool(view.record.problem) == is_lost


async def test_sglang_refusal_in_plan_starts_torch_executor_directly(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        node, plan = node_with(cluster), cluster.make_plan("a")
        refusals = (ExecutorRefusal("sglang", "MLX's format"),)
        cost = combine_costs(replace(description(), refusals=refusals), None)
        replan_inputs = ReplanInputs(inputs=inputs_from_members("sums", cost, {}))
        node.take(plan := Plan(plan.epoch, (replace(plan.models[0], replan_inputs=replan_inputs),)))
        await cluster.ready(plan)
        assert kinds(node) == ["torch"]
        [report] = cluster.members["a"].record.stages
        assert report.fast_paths == (FastPath("SGLang", "MLX's format"),)
