"""What plans follow from."""

import msgspec

from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.plan_memory import bytes_reserved_by_pipelines
from pxd.cluster.plans import ModelPlan, PipelinePlan, StagePlan
from pxd.cluster.records import Device, PeerLink
from pxd.control.inputs import inputs_from_members
from pxd.planning.capacity import compute_budget
from pxd.planning.problem import fill_in_speeds
from pxd.planning.result import ReplanInputs
from tests.control.member_records import member
from tests.planning.clusters import model_of


def test_plan_inputs_exclude_dead_left_leaving_and_deviceless_nodes() -> None:
    members = {
        "a": member("a"),
        "b": member("b", "suspect"),
        "c": member("c", "dead"),
        "d": member("d", "left"),
        "e": member("e", departure="stop"),
        "f": member("f", devices=()),
    }
    inputs = inputs_from_members("m", model_of(4), members)
    assert [offer.id for offer in inputs.offers] == ["a", "b"]


def test_quantised_weights_are_budgeted_at_expanded_size_on_torch() -> None:
    """Of the same memory, a third as many stored bytes are planned, read at a third of the speed;
    what the stage then takes from other models is what it really has."""
    cost = msgspec.structs.replace(model_of(4), expansion=3.0)
    members = {
        kind: member(kind, devices=(Device(executors=(kind,), bandwidth=60.0, offer=64 << 30),))
        for kind in ("mlx", "torch")
    }
    inputs = inputs_from_members("m", cost, members)
    mlx, torch = (compute_budget(offer, cost, inputs.settings) for offer in inputs.offers)
    assert (torch.weight_bytes, torch.kv_bytes) == (mlx.weight_bytes // 3, mlx.kv_bytes)
    assert [speed for _, speed in fill_in_speeds(inputs.offers)] == [60.0, 20.0]
    plan = ModelPlan(
        name="m",
        spec=ModelSpec(cost=cost),
        replan_inputs=ReplanInputs(inputs=inputs),
    )
    line = PipelinePlan("p", (StagePlan("mlx", 1, 3, 5), StagePlan("torch", 1, 3, 5)))
    taken = [
        size - 5 - inputs.settings.working_bytes
        for size in bytes_reserved_by_pipelines(plan, [line]).values()
    ]
    assert taken == [sum(cost.layer_bytes[1:3]), 3 * sum(cost.layer_bytes[1:3])]


def test_plan_inputs_have_rtt_and_bandwidth_only_for_links_between_members() -> None:
    links = (PeerLink("b", 0.0113, 1.25), PeerLink("gone", 0.5))
    inputs = inputs_from_members(
        "m", model_of(4), {"a": member("a", links=links), "b": member("b")}
    )
    [link] = inputs.links
    assert (link.a, link.b, round(link.rtt, 6), link.bandwidth) == ("a", "b", 0.01, 1.25)
