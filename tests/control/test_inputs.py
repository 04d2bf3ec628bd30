"""What plans follow from."""

import msgspec

from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.plan_memory import reservations_of
from pxd.cluster.plans import ModelPlan, PipelinePlan, StagePlan
from pxd.cluster.records import Device, PeerLink
from pxd.control.inputs import inputs_of
from pxd.planning.auto.problem import known_speeds
from pxd.planning.capacity import budget_of
from pxd.planning.result import Basis
from tests.control.member_records import member
from tests.planning.clusters import model_of


def test_only_nodes_that_are_there_and_mean_to_stay_take_part() -> None:
    members = {
        "a": member("a"),
        "b": member("b", "suspect"),
        "c": member("c", "dead"),
        "d": member("d", "left"),
        "e": member("e", leaving=True),
        "f": member("f", devices=()),
    }
    inputs = inputs_of("m", model_of(4), members)
    assert [offer.id for offer in inputs.offers] == ["a", "b"]


def test_quantised_weights_take_more_where_pytorch_holds_them() -> None:
    """Of the same memory, a third as many stored bytes are planned, read at a third of the speed;
    what the stage then takes from other models is what it really has."""
    cost = msgspec.structs.replace(model_of(4), expansion=3.0)
    members = {
        kind: member(kind, devices=(Device(executors=(kind,), bandwidth=60.0, offer=64 << 30),))
        for kind in ("mlx", "torch")
    }
    inputs = inputs_of("m", cost, members)
    mlx, torch = (budget_of(offer, cost, inputs.settings) for offer in inputs.offers)
    assert (torch.weights, torch.kv) == (mlx.weights // 3, mlx.kv)
    assert [speed for _, speed in known_speeds(inputs.offers)] == [60.0, 20.0]
    plan = ModelPlan(
        name="m",
        spec=ModelSpec(cost=cost),
        basis=Basis(inputs=inputs),
    )
    line = PipelinePlan("p", (StagePlan("mlx", 1, 3, 5), StagePlan("torch", 1, 3, 5)))
    taken = [
        size - 5 - inputs.settings.working_bytes for size in reservations_of(plan, [line]).values()
    ]
    assert taken == [sum(cost.layer_bytes[1:3]), 3 * sum(cost.layer_bytes[1:3])]


def test_links_carry_round_trip_and_bandwidth_to_those_who_take_part() -> None:
    links = (PeerLink("b", 0.0113, 1.25), PeerLink("gone", 0.5))
    inputs = inputs_of("m", model_of(4), {"a": member("a", links=links), "b": member("b")})
    [link] = inputs.links
    assert (link.a, link.b, round(link.rtt, 6), link.bandwidth) == ("a", "b", 0.01, 1.25)
