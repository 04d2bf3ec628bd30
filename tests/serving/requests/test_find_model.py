"""Which model a request means."""

import pytest
from msgspec.structs import replace

from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.cluster.plans import Epoch, Plan
from pxd.cluster.records import FormerMember, FormerModel, NodeRecord
from pxd.serving.requests.find_model import find_model
from pxd.serving.requests.generation import UnknownModel
from tests.serving.views import Member, add_name, view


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
