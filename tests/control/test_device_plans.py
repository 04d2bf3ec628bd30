"""Plans for machines with several devices, and what people see of them. The model has 6 GiB."""

import json
from pathlib import Path

import pytest
from msgspec.structs import replace
from rich.console import Console
from trio.testing import MockClock

from pxd.admin.status.planner_inputs import Planning
from pxd.admin.status.view import model_views, node_views, with_speeds
from pxd.api_types.status import ClusterStatus
from pxd.cli.commands.plan_inputs import apply_byte_budget, query_for_known_model, query_from_file
from pxd.cluster.engine_failure import LoadOrder
from pxd.cluster.membership.member_list import Member
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.plan_acceptance import find_plan_error
from pxd.cluster.plan_memory import BytesByDevice, bytes_reserved_by_models, usable_bytes
from pxd.cluster.plans import ModelPlan
from pxd.cluster.records import Device, NodeRecord, PeerLink, Quarantine
from pxd.control.inputs import inputs_from_members, inputs_from_records
from pxd.control.several_models import PlanRequest, plan_models
from pxd.doctor.executor_check import check_several_devices
from pxd.model_options import MAX_REPLICAS, ModelOptions
from pxd.models.catalog import catalog
from pxd.planning.planner import plan_cluster
from pxd.planning.result import ReplanInputs
from pxd.views.plan import PlanView
from pxd.views.plan_report import PlanQuery, make_report, to_json
from pxd.views.status import Overview
from pxd.web.dashboard import build_dashboard
from tests.control.leader import CRASH, GIB, Leader, Models, description


@pytest.mark.parametrize(
    ("on_gpu", "gguf", "expected"),
    [
        (("llama.cpp", "torch"), True, [("a", False), ("a#1", True)]),
        (("llama.cpp",), False, [("a#1", False)]),
        (("torch",), True, [("a#1", False)]),
    ],
)
def test_model_format_selects_the_usable_devices_and_their_overhead(
    on_gpu: tuple[str, ...], gguf: bool, expected: list[tuple[str, bool]]
) -> None:
    gpu, cpu = (replace(each, overhead=8 * GIB, gguf_overhead=1) for each in box(24, cpu=32))
    devices = replace(gpu, executors=on_gpu), replace(cpu, executors=("llama.cpp", "torch"))
    entry = next(each for each in catalog() if each.name == "qwen3:0.6b")
    cost = entry.cost(entry.gguf[0] if gguf else entry.repositories[0])
    inputs = inputs_from_records("m", cost, [NodeRecord(id="a", name="a", devices=devices)])
    assert [(each.id, each.fallback) for each in inputs.offers] == expected
    assert all((each.overhead < GIB) == gguf for each in inputs.offers)
    assert plan_cluster(inputs).pipelines[0].stages[0].node == expected[0][0]


def box(*gpus: float, cpu: float = 0) -> tuple[Device, ...]:
    devices = [
        Device(kind="cuda", name="RTX", gpu=n, offer=int(gib * GIB), tflops=80, bandwidth=900)
        for n, gib in enumerate(gpus)
    ]
    host = Device(name="Xeon", offer=int(cpu * GIB), tflops=1, bandwidth=50)
    return (*devices, host) if cpu else tuple(devices)


async def planned(**boxes: tuple[Device, ...]) -> Leader:
    leader = Leader(Models(description), **dict.fromkeys(boxes, 1))
    leader.replicate()
    for name, devices in boxes.items():
        links = tuple(PeerLink(other, 0.002, 0.1) for other in boxes if other != name)
        leader.record(name, devices=devices, links=links)
    await leader.run_for(5)
    leader.obey()
    return leader


def node_ids_of(leader: Leader) -> list[set[str]]:
    """The devices of each pipeline, in a plan that all nodes would accept."""
    assert not find_plan_error(leader.plan)
    usable = usable_bytes(member.record for member in leader.cluster.members.values())
    assert bytes_reserved_by_models(leader.plan.models, whole_cache=True) <= usable
    return sorted(
        ({s.device_id for s in line.stages} for line in leader.model().pipelines), key=min
    )


def drawn(what: object) -> str:
    console = Console(width=120, color_system=None)
    with console.capture() as captured:
        console.print(what)
    return captured.get()


@pytest.mark.parametrize(
    ("boxes", "pipelines"),
    [
        ({"a": box(4, 4, cpu=64)}, [{"a", "a#1"}]),
        ({"a": box(8, 8, cpu=64)}, [{"a"}, {"a#1"}]),
        ({"a": box(2.5, 2.5, cpu=64)}, [{"a", "a#1", "a#2"}]),
        ({"a": box(4, cpu=64), "b": box(4, cpu=64)}, [{"a", "b"}]),
        ({"a": box(4, 4), "b": box(4, 4)}, [{"a", "a#1"}, {"b", "b#1"}]),
    ],
)
async def test_planner_prefers_gpus_to_cpus_and_local_gpus_to_remote_ones(
    boxes: dict[str, tuple[Device, ...]], pipelines: list[set[str]], clock: MockClock
) -> None:
    assert node_ids_of(await planned(**boxes)) == pipelines


async def test_the_cpu_holds_only_what_the_gpus_cannot(clock: MockClock) -> None:
    [pipeline] = (await planned(a=box(2.5, 2.5, cpu=64))).model().pipelines
    assert {stage.end - stage.start for stage in pipeline.stages} == {2}


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"drain": "graceful"},
        {
            "quarantined": (
                Quarantine(
                    "sums", CRASH, LoadOrder("m", ModelOptions(replicas=MAX_REPLICAS), 1 << 60)
                ),
            )
        },
    ],
    ids=str,
)
async def test_dead_drained_or_quarantined_node_leaves_the_plan_with_all_devices(
    change: dict[str, object], clock: MockClock
) -> None:
    leader = await planned(a=box(4, 4), b=box(4, 4))
    [kept] = (line for line in leader.model().pipelines if line.head == "a")
    leader.cluster.members["b"].state = "alive" if change else "dead"
    leader.record("b", **change)
    await leader.run_for(5)
    assert [line.id for line in leader.model().pipelines] == [kept.id]
    assert not any(spare.node == "b" for spare in leader.model().spares if change)


async def test_status_dashboard_and_plan_show_one_machine_with_layers_per_device(
    clock: MockClock,
) -> None:
    leader = await planned(a=box(4, 4, cpu=64))
    members = {"a": Member(leader.cluster.members["a"].record, "alive", 0.0, 1)}
    [line] = leader.model().pipelines
    status = ClusterStatus(
        self_id="a",
        leader="a",
        term=1,
        epoch="1",
        nodes=node_views(members, 0.0, own_id="a", routes={}, refused="", plan=leader.plan),
        models=with_speeds(model_views(leader.plan, members), leader.view.idle_snapshot(), members),
    )
    held = {f"cuda:{stage.device}": f"{stage.start + 1}–{stage.end}" for stage in line.stages}
    text = drawn(Overview(status))
    assert "1 machine online" in text
    assert " → ".join(f"a {label} {layers}" for label, layers in held.items()) in text
    for label, layers in {**held, "cpu": "64.0 GiB"}.items():
        assert any(f" {label} " in row and layers in row for row in text.splitlines()[-3:])

    [machine] = build_dashboard(status).machines
    assert machine.devices == [
        *(f"cuda:{n} · RTX" for n in "01"),
        "cpu · Xeon",
    ]
    assert machine.stages == [f"layers {layers} on {label}" for label, layers in held.items()]
    *gpu_bars, cpu_bar = machine.memory
    assert all(0 < bar.percent <= 100 for bar in gpu_bars)
    assert cpu_bar.text == "cpu · 0.2 of 64.0 GiB"  # The daemon itself.
    used_gib = sum(device.memory_used_gib for device in status.nodes[0].devices)
    assert status.models[0].size / 2**30 < used_gib <= 8

    found = [finding.text for finding in check_several_devices(members["a"].record)]
    assert found[1] == f"cuda:1 RTX: offers 4.0 GiB; sums {held['cuda:1']}"

    live = Planning(leader.view.idle_snapshot(), "sums", leader.model().spec)
    report = make_report(query_for_known_model(live), "auto", [])
    assert "a cuda:1 " in drawn(PlanView(report))
    assert "#" not in drawn(PlanView(report))


def test_each_gpu_of_a_cluster_file_gets_a_stage(tmp_path: Path) -> None:
    file = tmp_path / "cluster.json"
    file.write_text(json.dumps({"nodes": [{"id": "a", "machine": "rtx-4090", "num_gpus": 2}]}))
    query = query_from_file(file, "demo", by_ratios=False)
    nodes = to_json(make_report(apply_byte_budget(query, 0), "auto", []))["nodes"]
    assert [(node["id"], node["device"], int(node["memory_gib"])) for node in nodes] == [
        ("a", "cuda:0", 23),
        ("a", "cuda:1", 23),
    ]


async def test_a_node_that_is_too_small_for_any_stage_says_so(clock: MockClock) -> None:
    leader = await planned(a=box(24), b=box(0.001), c=box(0.001, 24))
    members = {n: Member(m.record, "alive", 0.0, 1) for n, m in leader.cluster.members.items()}
    views = node_views(members, 0.0, own_id="a", routes={}, refused="", plan=leader.plan)
    assert [view.id for view in views if view.problem] == ["b"]
    assert "more than the 0.0010 GiB that it offers; raise its `--memory`" in views[1].problem


def test_large_moe_on_a_small_gpu_keeps_experts_in_host_ram() -> None:
    [entry] = [each for each in catalog() if each.name == "qwen3.6:35b"]
    devices = tuple(replace(each, executors=("llama.cpp",)) for each in box(7, cpu=32))
    members = {"a": Member(NodeRecord(id="a", name="ann", devices=devices), "alive", 0.0, 1)}
    inputs = inputs_from_members("m", entry.cost(entry.gguf[0]), members)
    model = ModelPlan(name="m", spec=ModelSpec(cost=inputs.model, context=inputs.model.context))
    [made] = plan_models([PlanRequest(model, ReplanInputs(inputs=inputs))], BytesByDevice())
    [[stage]] = [pipeline.stages for pipeline in made.pipelines]
    assert 0 < stage.host_layers < stage.end
    claims = bytes_reserved_by_models([made])
    assert claims <= usable_bytes([members["a"].record])
    assert claims.total() > inputs.model.total_bytes
    report = make_report(PlanQuery("m", inputs), "auto", [])
    assert f"the experts of {stage.host_layers} layers in RAM" in drawn(PlanView(report))
