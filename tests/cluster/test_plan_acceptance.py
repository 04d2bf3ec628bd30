import msgspec
import pytest

from pxd.bounds import MAX_COUNT
from pxd.cluster.causes import Cause
from pxd.cluster.membership.member_list import Member
from pxd.cluster.membership.messages import MemberState
from pxd.cluster.plan_acceptance import (
    find_peer_with_newer_plan,
    find_plan_error,
    is_epoch_credible,
    may_push,
)
from pxd.cluster.plans import Epoch, ModelPlan, PipelinePlan, Plan, StagePlan, pipeline_id
from pxd.cluster.records import NodeRecord
from pxd.planning.result import ReplanInputs
from tests.planning.clusters import inputs_of, model_of
from tests.support.specs import spec


def member(node: str, plan: Epoch | None, state: MemberState = "alive") -> Member:
    return Member(NodeRecord(id=node, name=node, plan=plan), state, 0.0, 1)


def cluster(**plans: Epoch | None) -> dict[str, Member]:
    return {node: member(node, plan) for node, plan in plans.items()}


def test_only_a_member_may_push_and_only_its_own_plan() -> None:
    members = cluster(a=None, b=None)
    plan = Plan(Epoch(1, "a", 1), ())
    assert may_push("a", plan, members)
    assert not may_push("b", plan, members)
    assert not may_push("c", Plan(Epoch(1, "c", 1), ()), members)


def test_find_peer_with_newer_plan_picks_the_highest_newer_epoch() -> None:
    old, new = Epoch(1, "a", 1), Epoch(2, "b", 1)
    members = cluster(a=old, b=new, c=None)
    assert find_peer_with_newer_plan(None, members, "") == "b"
    assert find_peer_with_newer_plan(old, members, "") == "b"
    assert find_peer_with_newer_plan(new, members, "") is None
    assert find_peer_with_newer_plan(None, members, "", refused=new) == "a"


def test_find_peer_with_newer_plan_skips_dead_and_avoids_unreachable_peers() -> None:
    epoch = Epoch(1, "a", 1)
    members = cluster(a=epoch, b=epoch)
    assert find_peer_with_newer_plan(None, members, "b") == "a"
    assert find_peer_with_newer_plan(None, members, "a") == "b"
    members["a"] = msgspec.structs.replace(members["a"], state="dead")
    assert find_peer_with_newer_plan(None, members, "b") == "b"
    members["b"] = msgspec.structs.replace(members["b"], state="left")
    assert find_peer_with_newer_plan(None, members, "") is None


MOST = 1 << 40


@pytest.mark.parametrize(
    ("epoch", "leads", "credible"),
    [
        (Epoch(7, "a", 1), 0, True),
        (Epoch(MOST, "a", 1), 0, True),
        (Epoch(MOST + 1, "a", 1), 0, False),
        (Epoch(MAX_COUNT, "a", 1), 0, False),
        (Epoch(7, "me", MAX_COUNT), 0, True),
        (Epoch(7, "me", 1), 7, False),
        (Epoch(8, "me", 1), 7, False),
        (Epoch(6, "me", 1), 7, True),
        (Epoch(7, "a", 1), 7, True),
    ],
)
def test_is_epoch_credible_rejects_excessive_terms_and_forged_own_epochs(
    epoch: Epoch, leads: int, credible: bool
) -> None:
    def check(epoch: Epoch) -> bool:
        return is_epoch_credible(epoch, "me", leads, MOST)

    assert check(epoch) is credible
    assert (find_peer_with_newer_plan(None, cluster(z=epoch), "", None, check) == "z") is credible


def line(*stages: tuple[str, int, int], model: str = "m") -> PipelinePlan:
    made = tuple(StagePlan(*stage) for stage in stages)
    return PipelinePlan(pipeline_id(model, "f", made), made)


GOOD = ModelPlan(
    name="m",
    spec=spec(revision="f", layers=8),
    pipelines=(line(("a", 0, 3), ("b", 3, 8)), line(("c", 0, 8))),
    spares=(StagePlan("d", 2, 5),),
)


def plan(*models: ModelPlan) -> Plan:
    return Plan(Epoch(1, "a", 1), models)


def test_find_plan_error_accepts_valid_plans() -> None:
    assert find_plan_error(plan(GOOD)) == ""
    assert find_plan_error(plan()) == ""
    assert (
        find_plan_error(plan(ModelPlan(name="m", state="waiting", cause=Cause("no-memory")))) == ""
    )


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"pipelines": (line(("a", 0, 3), ("b", 4, 8)),)}, "does not cover"),
        ({"pipelines": (line(("a", 0, 3)),)}, "does not cover"),
        ({"pipelines": (line(("a", 1, 8)),)}, "does not cover"),
        ({"pipelines": (line(("a", 0, 0), ("b", 0, 8)),)}, "does not cover"),
        ({"pipelines": (line(("a", 0, 5), ("b", 5, 3), ("c", 3, 8)),)}, "does not cover"),
        ({"pipelines": (line(("a", 0, 3), ("a", 3, 8)),)}, "two stages"),
        ({"pipelines": (line(("a", 0, 8)), line(("a", 0, 8)))}, "two stages"),
        ({"spares": (StagePlan("a", 0, 2), StagePlan("a", 0, 2))}, "spare twice"),
        ({"spares": (StagePlan("d", 2, 9),)}, "spare"),
        ({"spares": (StagePlan("d", 2, 2),)}, "spare"),
        ({"pipelines": (line(("a", 0, 8), model="other"),)}, "not the id"),
        ({"pipelines": ()}, "planned with 0"),
        ({"state": "waiting"}, "waiting with 2"),
    ],
)
def test_find_plan_error_reports_invalid_pipelines_spares_and_states(
    changes: dict[str, object], words: str
) -> None:
    assert words in find_plan_error(plan(msgspec.structs.replace(GOOD, **changes)))


def test_find_plan_error_requires_a_cost_for_every_layer() -> None:
    def costing(**changes: object) -> ModelPlan:
        cost = model_of(8, **changes)
        return msgspec.structs.replace(GOOD, replan_inputs=ReplanInputs(inputs=inputs_of(cost, ())))

    assert find_plan_error(plan(costing())) == ""
    assert "its cost" in find_plan_error(plan(costing(layer_flops=(1,) * 7)))
    assert "its cost" in find_plan_error(plan(costing(kv_bytes_per_token=())))
    short = msgspec.structs.replace(
        costing(), spec=spec(9, revision="f"), pipelines=(line(("a", 0, 9)),)
    )
    assert "costs 8" in find_plan_error(plan(short))


def test_find_plan_error_rejects_a_duplicate_model() -> None:
    assert "twice" in find_plan_error(plan(GOOD, GOOD))
