"""Which model a request means."""

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from pxd.cluster.former_members import make_former_member
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.cluster.plans import Epoch, Plan
from pxd.cluster.records import FormerMember, FormerModel, NodeRecord
from pxd.serving.requests.find_model import find_model
from pxd.serving.requests.generation import UnknownModel
from tests.serving.harness import ServingCluster
from tests.serving.views import Member, add_name, choose, view


async def test_find_model_resolves_model_held_only_by_offline_member() -> None:
    members = {name: Member(NodeRecord(id=name, name=name)) for name in "ab"}
    cluster = view("a", members)
    cluster.plan = Plan(Epoch(1, "a", 1), ())
    add_name(cluster, "red", source="acme/red")
    with pytest.raises(UnknownModel):
        find_model(cluster, "red")
    models = (
        FormerModel("red", is_whole=True),
        FormerModel("removed", is_whole=True),
    )
    cluster.update(former_members=(FormerMember("c", 0, "dead", 0.0, models=models),))
    assert find_model(cluster, "acme/red") == "red"
    with pytest.raises(UnknownModel):
        find_model(cluster, "removed")


async def test_unknown_model_error_for_alias_target_suggests_pxd_pull() -> None:
    cluster = view("a")
    cluster.plan = Plan(Epoch(1, "a", 1), ())
    cluster.model_settings = cluster.model_settings.with_changes(
        0, "acme/red", {}, {"r": "acme/red"}
    )
    with pytest.raises(UnknownModel, match="`pxd pull acme/red`"):
        find_model(cluster, "acme/red")


async def test_default_model_is_a_pulled_one_even_if_demo_was_used_last() -> None:
    cluster = view("a")
    cluster.plan = Plan(Epoch(1, "a", 1), ())
    cluster.mark_model_used("demo")
    assert find_model(cluster, None) == "demo"
    add_name(cluster, "red")
    revision = cluster.model_settings.revision_of("red")
    cluster.update(models=(ModelOnDisk("red", revision, num_layers=2, layer_ranges=((0, 2),)),))
    assert find_model(cluster, None) == "red"


@pytest.mark.parametrize("alias", ["default", "Default", None])
async def test_demo_does_not_stand_in_for_an_offline_default_model(alias):
    cluster = view("a")
    cluster.plan = Plan(Epoch(1, "a", 1), ())
    add_name(cluster, "red")
    if alias:
        cluster.model_settings = cluster.model_settings.with_changes(0, "red", {}, {alias: "red"})
    else:
        cluster.mark_model_used("red")
    models = (FormerModel("red", is_whole=True),)
    cluster.update(former_members=(FormerMember("c", 0, "dead", 0.0, models=models),))
    assert find_model(cluster, None) == "red"
    assert find_model(cluster, None, "embedding") == "red"


async def test_aliases_go_with_their_model_and_do_not_return():
    cluster = view("a")
    cluster.plan = Plan(Epoch(1, "a", 1), ())
    add_name(cluster, "red")
    aliases = {"default": "red", "toy": "demo"}
    old = cluster.model_settings.with_changes(5, "red", {}, aliases)
    entry = old.entry_of("red")
    cluster.model_settings = old.with_entry(replace(entry, stamp=entry.stamp + 1, current=""))
    assert find_model(cluster, None) == "demo"
    again = cluster.model_settings.with_entry(replace(entry, stamp=entry.stamp + 2))
    assert again.merge(old).alias_targets == {"toy": "demo"}


CAPABILITIES = {"chat-a": "completion", "chat-b": "completion", "e5": "embedding", "bge": "rerank"}


def spread_models(offline=()):
    """Each model is on a machine of its own name. Those of `offline` have stopped."""
    cluster = view("me")
    cluster.plan = Plan(Epoch(1, "me", 1), ())
    former = []
    for name, capability in CAPABILITIES.items():
        add_name(cluster, name)
        revision = cluster.model_settings.revision_of(name)
        copy = ModelOnDisk(
            name, revision, num_layers=2, layer_ranges=((0, 2),), capabilities=(capability,)
        )
        record = NodeRecord(id=name, name=name, models=(copy,))
        if name in offline:
            former.append(make_former_member(record, "left", 0, 0.0))
        else:
            cluster.members[name] = Member(record)
    cluster.update(former_members=tuple(former))
    return cluster


names = st.sampled_from(sorted(CAPABILITIES))


@given(st.sets(names), names, st.sampled_from(["chat-a", "chat-b", ""]), st.lists(names))
def test_the_default_model_is_the_same_whichever_machines_are_up(offline, kind, used, permitted):
    async def find_default(offline, permitted):
        cluster = spread_models(offline)
        if used:
            cluster.mark_model_used(used)
        return find_model(cluster, None, CAPABILITIES[kind], permitted=permitted)

    expected = (used or "chat-a") if CAPABILITIES[kind] == "completion" else kind
    assert trio.run(find_default, offline, ()) == expected
    restricted = trio.run(find_default, offline, permitted)
    assert restricted == trio.run(find_default, (), permitted)
    assert (
        restricted == expected if expected in permitted else restricted in (permitted or [expected])
    )


async def test_half_a_model_on_an_offline_machine_is_no_default():
    cluster = spread_models(offline={"chat-a"})
    [machine] = cluster.record.former_members
    half = replace(machine.models[0], is_whole=False)
    cluster.update(former_members=(replace(machine, models=(half,)),))
    assert find_model(cluster, None) == "chat-b"


async def test_a_key_without_the_default_gets_its_first_model_that_can_serve_the_request():
    cluster = spread_models()
    assert find_model(cluster, None, permitted=["e5", "chat-b"]) == "chat-b"


async def test_the_first_pinned_model_is_the_default_although_only_the_second_serves(clock):
    cluster = ServingCluster("a", "ingress")
    async with cluster.running():
        plan = cluster.make_plan("a")
        ingress = cluster.nodes["ingress"].ingress.cluster
        ingress.plan = plan
        choose(ingress, "asleep", plan.models[0].name)
        assert find_model(ingress, None) == "asleep"
