"""The groups of `--tp`, against the formula of tensor parallelism and the devices' memory."""

import random
from itertools import combinations

import pytest
from msgspec.structs import replace

from pxd.cluster.plan_acceptance import find_plan_error
from pxd.cluster.plan_memory import BytesByDevice, bytes_reserved_by_models
from pxd.cluster.plans import Epoch, ModelPlan, Plan
from pxd.control.divide_kv import divide_kv
from pxd.control.several_models import PlanRequest, plan_models
from pxd.planning.context import make_plan_settings
from pxd.planning.forecast import forecast
from pxd.planning.links import GroupPath, Link
from pxd.planning.model import DeviceOffer, ModelCost, Sharding, VisionCost, make_device_id
from pxd.planning.result import PlanInputs, ReplanInputs
from pxd.planning.tensor_parallel.goal import TpConstraints
from pxd.views.groups import explain_no_group
from tests.support.specs import spec

GB = 10**9
MODEL = ModelCost(
    layer_bytes=(GB,) * 20,
    embedding_bytes=GB,
    lm_head_bytes=GB,
    tied=False,
    kv_bytes_per_token=(1024,) * 20,
    splits=tuple(range(1, 20)),
    hidden_size=2048,
    context=4096,
    shardings=(("", Sharding(units=8)),),
)


def offer(id: str, gb: float, bandwidth: float = 100.0, **more: object) -> DeviceOffer:
    return replace(DeviceOffer(id, int(gb * GB), 10.0, bandwidth), **more)


def inputs_of(*offers: DeviceOffer, model: ModelCost = MODEL, p90: float = 1e-4) -> PlanInputs:
    path, nodes = GroupPath(p90=p90, bandwidth=1.0), sorted({each.node for each in offers})
    links = tuple(Link(a, b, 2 * p90, 1.0, path) for a, b in combinations(nodes, 2))
    return PlanInputs(model=model, offers=offers, settings=make_plan_settings(model), links=links)


def with_tp(inputs: PlanInputs, ranks: int) -> PlanInputs:
    return replace(inputs, offers=tuple(replace(offer, ranks=ranks) for offer in inputs.offers))


@pytest.mark.parametrize("p90", [1e-4, 1e-3])
def test_the_gain_of_a_pair_follows_the_formula(p90: float) -> None:
    inputs = inputs_of(offer("a", 30), offer("b", 30), p90=p90)
    alone, undivided = 0.28, 0.1
    pair = alone * (undivided + (1 - undivided) / 2) + 2 * 20 * p90
    [estimate] = forecast(with_tp(inputs, 2)).plan.estimates
    assert estimate.token_s == pytest.approx(pair, rel=0.02)


EQUAL = replace(MODEL, shardings=(("", Sharding(units=8, equal_only=True)),))
GPUS = [offer(make_device_id("box", n), 8, device=n) for n in range(4)]


@pytest.mark.parametrize(
    ("inputs", "expected"),
    [
        (inputs_of(offer("a", 30), offer("b", 10)), {"a*5+b*3"}),
        (inputs_of(offer("a", 30), offer("b", 10), model=EQUAL), {"a"}),
        (inputs_of(offer("a", 30), offer("b", 30, software="other")), {"a"}),
        (inputs_of(offer("a", 30), offer("b", 30, max_layers=4)), {"a"}),
        (inputs_of(*GPUS), {"box*2+box#1*2+box#2*2+box#3*2"}),
        (inputs_of(offer("a", 10), offer("b", 10), offer("c", 10, kind="cuda")), {"a*4+b*4", "c"}),
        (inputs_of(offer("a", 14), offer("b", 14), model=replace(MODEL, splits=())), {"a*4+b*4"}),
    ],
)
def test_who_holds_the_model(inputs: PlanInputs, expected: set[str]) -> None:
    plan = forecast(with_tp(inputs, 4 if len(inputs.offers) == 4 else 2)).plan
    assert {stage.node for stage in plan.pipelines[0].stages} == expected
    assert plan.context == 4096


def planned(inputs: PlanInputs) -> ModelPlan:
    empty = ModelPlan(name="m", spec=spec(layers=20, context=inputs.model.context))
    request = PlanRequest(empty, ReplanInputs(inputs=inputs), grouping=TpConstraints())
    [made] = plan_models([request], BytesByDevice())
    return made


FIRST = {"ranks": 2, "fixed_layers": (0, 6)}


@pytest.mark.parametrize(
    ("ranks", "first", "why"),
    [
        ([replace(each, **FIRST) for each in GPUS[:2]], "box*4+box#1*4", ""),
        ([offer("a", 5, **FIRST), offer("b", 5, **FIRST)], "a*4+b*4", ""),
        ([offer("a", 9, **FIRST), offer("b", 1, ranks=2)], "a", "software and `--layers`"),
    ],
)
def test_tp_goes_with_fixed_layers(ranks: list[DeviceOffer], first: str, why: str) -> None:
    made = planned(inputs_of(*ranks, offer("c", 17, fixed_layers=(6, 20))))
    assert [line.placement for line in made.pipelines] == [((first, 0, 6), ("c", 6, 20))]
    assert made.grouping
    assert explain_no_group(made.grouping.why_no_group, {}).endswith(why)


@pytest.mark.parametrize("seed", range(8))
def test_plans_fit_their_devices_and_are_accepted(seed: int) -> None:
    draw = random.Random(seed)
    sharding = Sharding(units=8, replicated_bytes=(GB // 50,) * 20, replicated_kv=seed % 2 == 0)
    model = replace(MODEL, shardings=(("", sharding),), vision=VisionCost(GB, GB), context=1 << 16)
    offers = [
        offer(f"n{n}", draw.uniform(8, 22), draw.uniform(60, 120), ranks=2)
        for n in range(draw.randint(3, 5))
    ]
    replan_inputs = ReplanInputs(inputs=inputs_of(*offers, model=model))
    empty = ModelPlan(name="m", spec=spec(layers=20, context=model.context))
    [made] = plan_models(
        [PlanRequest(empty, replan_inputs, grouping=TpConstraints())], BytesByDevice()
    )
    usable = BytesByDevice({each.id: each.memory for each in offers})
    [made] = divide_kv([made], usable)
    assert any(stage.other_ranks for line in made.pipelines for stage in line.stages)
    assert bytes_reserved_by_models([made], whole_cache=True) <= usable
    assert find_plan_error(Plan(Epoch(1, "n0", 1), (made,))) == ""
    backwards = replace(replan_inputs.inputs, offers=tuple(reversed(offers)))
    request = PlanRequest(empty, ReplanInputs(inputs=backwards), grouping=TpConstraints())
    [again] = plan_models([request], BytesByDevice())
    assert [line.id for line in again.pipelines] == [line.id for line in made.pipelines]
