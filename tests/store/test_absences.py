"""A machine that leaves the house keeps what it could serve, and the others keep theirs."""

import json
import shutil
from itertools import permutations
from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.api_types.operations import VariantDefinition
from pxd.cluster.model_entry import ModelEntry
from pxd.store.disk import model_directory
from pxd.store.stored import stored_models
from tests.models.files import write_random
from tests.store.home import LAYER_BYTES, LAYERS, MODEL, Home, intact_layers

pytestmark = pytest.mark.slow

ALL = set(range(LAYERS))


async def update_without_ben(home: Home, failure: str = "") -> None:
    home.ben.leave()
    await home.anna.pull()
    await home.anna.store.end_test(MODEL, home.table.entry_of(MODEL).next, failure)
    await trio.sleep(1)


@pytest.mark.parametrize("command", ["pull", "pin"])
async def test_a_laptop_that_missed_an_update_fetches_it_and_then_frees_the_old_files(
    clock: MockClock, home: Home, command: str
) -> None:
    home.upload()
    await home.anna.pull()
    if command == "pull":
        await home.ben.pull()
    else:
        await home.pin({"ben": (0, LAYERS)})
        home.place({})
    size = home.ben.used_bytes
    new = home.upload(seed=1)
    await update_without_ben(home)
    home.hub.fails_after = 0
    home.ben.come_back()
    await trio.sleep(30)
    assert intact_layers(await home.ben.load_alone(), new) == ALL
    assert home.ben.used_bytes == size


async def test_copy_with_legacy_manifest_catches_up_on_missed_update(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    await home.ben.pull(await home.anna.pull())
    await home.ben.stop()
    [path] = home.ben.files.store.glob("manifests/*")
    notes = json.loads(path.read_text())
    del notes["models"]
    path.write_text(json.dumps(notes))
    new = home.upload(seed=1)
    await update_without_ben(home)
    home.ben.come_back()
    await home.ben.start()
    await trio.sleep(30)
    assert intact_layers(await home.ben.load_alone(), new) == ALL


@pytest.mark.parametrize("has_room", [True, False], ids=["roomy", "room-for-one"])
async def test_old_revision_serves_while_no_reachable_node_has_the_update(
    clock: MockClock, home: Home, has_room: bool
) -> None:
    old = home.upload()
    await home.anna.pull()
    await home.ben.pull()
    if not has_room:
        home.ben.capacity = home.ben.used_bytes + LAYER_BYTES
    new = home.upload(seed=1)
    await update_without_ben(home)
    home.hub.fails_after = 0
    home.ben.come_back()
    home.ben.leave()
    await home.ben.stop()
    await home.ben.start()
    await trio.sleep(60)
    [stored] = (
        m for m in stored_models([home.ben.cluster.record], home.ben.table) if m.name == MODEL
    )
    assert stored.complete
    assert home.ben.copy().is_whole, "the planner reads the first copy of a name"
    assert intact_layers(await home.ben.load_alone(), old) == ALL
    home.ben.come_back()
    await trio.sleep(60)
    assert intact_layers(await home.ben.load_alone(), new) == ALL


async def test_old_revision_is_not_deleted_when_write_links_fails(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    home.upload()
    await home.ben.pull(await home.anna.pull())
    size = home.ben.used_bytes
    await home.ben.stop()
    home.upload(seed=1)
    await update_without_ben(home)
    shutil.rmtree(home.ben.files.store / "views")
    monkeypatch.setattr(
        model_directory, "write_links", Mock(side_effect=OSError("Too many open files"))
    )
    home.ben.come_back()
    await home.ben.start()
    await trio.sleep(30)
    assert home.ben.used_bytes >= size


async def test_offline_node_does_not_fall_back_to_revision_that_failed_its_test(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    await home.anna.pull()
    home.upload(seed=1)
    await home.ben.pull()
    await update_without_ben(home, "it gives NaN")
    home.hub.fails_after = 0
    home.ben.come_back()
    home.ben.leave()
    await trio.sleep(1)
    await home.ben.manager.pulls.cancel(MODEL)
    await trio.sleep(1)
    assert home.ben.cluster.effective_settings == home.ben.table


async def test_offline_node_does_not_fall_back_to_removed_model_of_the_same_name(
    clock: MockClock, home: Home
) -> None:
    await home.ben.pull(await home.anna.pull(write_random(home.root / "a/tiny")))
    home.ben.leave()
    await home.anna.remover.remove("tiny")
    await home.anna.pull(write_random(home.root / "b/tiny", seed=1))
    home.ben.come_back()
    home.ben.leave()
    await trio.sleep(1)
    assert home.ben.cluster.effective_settings == home.ben.table


async def test_offline_node_does_not_fall_back_to_removed_created_model(
    clock: MockClock, home: Home
) -> None:
    first = write_random(home.root / "a/tiny")
    await home.anna.variants.create("tutor", VariantDefinition(base=str(first)))
    await home.ben.pull("tutor")
    home.ben.leave()
    await home.anna.remover.remove("tutor")
    second = write_random(home.root / "b/tiny", seed=1)
    await home.anna.variants.create("tutor", VariantDefinition(base=str(second)))
    home.ben.come_back()
    home.ben.leave()
    await trio.sleep(1)
    assert home.ben.cluster.effective_settings == home.ben.table


@pytest.mark.parametrize("order", [("rm", "pull"), ("pull", "rm")], ids="-then-".join)
@pytest.mark.parametrize("command", ["pull", "pin"])
async def test_pull_or_pin_on_partitioned_node_survives_concurrent_rm(
    clock: MockClock, home: Home, command: str, order: tuple[str, ...]
) -> None:
    original = home.upload()
    await home.anna.pull()
    await home.ben.pull()
    home.ben.leave()
    for step in order:
        await trio.sleep(60)
        if step == "rm":
            await home.anna.pull()
            await home.anna.remover.remove(MODEL)
        elif command == "pull":
            await home.ben.pull()
        else:
            await home.ben.manager.choose(MODEL, [])
    home.hub.fails_after = 0
    home.ben.come_back()
    await trio.sleep(30)
    assert intact_layers(await home.ben.store.metadata(MODEL), original) == ALL
    await home.anna.remover.remove(MODEL)
    assert not home.ben.used_bytes


@pytest.mark.parametrize("is_updated", [False, True], ids=["pulled", "updated"])
async def test_name_conflict_after_partition_keeps_both_models(
    clock: MockClock, home: Home, is_updated: bool
) -> None:
    await home.ben.pull(await home.anna.pull(write_random(home.root / "a/tiny")))
    home.anna.leave()
    await home.anna.remover.remove("tiny")
    await home.anna.pull(write_random(home.root / "b/tiny", seed=1))
    await trio.sleep(60)
    await home.ben.pull(write_random(home.root / "a/tiny", seed=2) if is_updated else "tiny")
    pulled = {machine.table.revision_of("tiny") for machine in home.online}
    home.anna.come_back()
    await trio.sleep(30)
    assert pulled <= {entry.served for entry in home.table.names}


def test_entries_converge_in_any_order_of_merging() -> None:
    first = ModelEntry(stamp=2, name="m", current="a").with_claim("anna", 2)
    updated = replace(first, stamp=5, current="b").with_claim("anna", 5)
    entries = [first, first.with_claim("ben", 3), updated, replace(updated, stamp=6, current="")]
    for order in permutations(entries):
        held = list(order)
        for one, other in 2 * list(permutations(range(len(held)), 2)):
            held[one] = held[one].merge(held[other])
        assert len({*held}) == 1
        assert held[0].current
