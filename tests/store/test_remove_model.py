"""`pxd rm` removes a model from all machines, or frees the copy of one."""

from contextlib import suppress

import pytest
import trio
from trio.testing import MockClock

from pxd.admin.operations.remove_model import UNLOAD_TIMEOUT_S
from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.records import ModelDemand
from pxd.cluster.reports import StageReport
from pxd.executors.offload_files import SlotFiles
from pxd.views.stored import describe_removal
from tests.models.files import write_random
from tests.serving.views import choose
from tests.store.home import HALVES, LAYER_BYTES, MODEL, Home, Machine


@pytest.mark.slow
async def test_all_nodes_delete_their_copies_even_those_that_were_offline(
    clock: MockClock, home: Home
) -> None:
    await home.anna.pull(own := write_random(home.root / "own"))
    await home.carl.start()
    for machine in (home.ben, home.carl):
        await machine.pull("own")
        SlotFiles(machine.files.kv_offload, "own", "key", 1, 1 << 20).write(0, bytes(32), b"K")
    await home.carl.stop()
    size = home.ben.used_bytes
    before = sorted(own.iterdir())
    removed = await home.anna.remover.remove("OWN:latest")
    assert removed.copies[1].freed == size + 4096
    assert describe_removal(removed)[2:] == [
        f"On anna, {own} was kept: pxd did not put it there.",
        "carl is offline and will delete its copy when it returns.",
    ]
    await home.carl.start()
    await trio.sleep(1)
    assert sorted(own.iterdir()) == before
    for machine in home.online:
        used = {path.parent for path in machine.files.root.rglob("*") if path.is_file()}
        assert used <= {machine.files.descriptions, machine.files.root}


async def test_files_that_another_model_shares_stay(clock: MockClock, home: Home) -> None:
    home.upload()
    home.upload(note="other", name="acme/other")
    await home.anna.pull()
    await home.anna.pull("acme/other")
    await home.anna.remover.remove("acme/other")
    assert home.anna.copy().is_whole


async def test_nothing_is_deleted_while_the_model_is_in_use(clock: MockClock, home: Home) -> None:
    home.upload()
    await home.ben.pull()
    remove = home.anna.remover.remove
    with pytest.raises(ChoiceError, match=f"'tinny'; closest match: {MODEL}"):
        await remove("tinny")
    with pytest.raises(ChoiceError, match=f"full name; did you mean {MODEL}"):
        await remove("tiny")
    choose(home.anna.cluster, MODEL)
    with pytest.raises(ChoiceError, match=f"`pxd stop {MODEL}` first"):
        await remove(MODEL)
    stage = StageReport(model=MODEL, pipeline="p", start=0, end=1, state="ready")
    choose(home.anna.cluster)
    home.ben.cluster.update(stages=(stage,))
    with pytest.raises(ChoiceError, match="still in use"):
        await remove(MODEL)
    home.nursery.start_soon(remove, MODEL)
    await trio.sleep(UNLOAD_TIMEOUT_S / 2)
    assert home.ben.copy().is_whole
    home.ben.cluster.update(stages=())
    await trio.sleep(1)
    assert not home.ben.used_bytes


async def test_request_during_removal_does_not_renew_keep_alive(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    await home.anna.pull()
    home.on_demand = True
    home.place(HALVES)
    anna = home.anna.cluster
    anna.update(demands=(ModelDemand(MODEL, 1, has_running=True, keep_alive_s=300),))
    home.nursery.start_soon(home.anna.remover.remove, MODEL)
    await trio.sleep(1)
    anna.update(demands=(ModelDemand(MODEL, 2, keep_alive_s=300),))
    await trio.sleep(1)
    assert anna.model_uses()[MODEL].keep_alive == 0


@pytest.mark.slow
async def test_one_machines_copy_is_freed_but_never_the_last(clock: MockClock, home: Home) -> None:
    home.upload()
    await home.anna.pull()
    await home.ben.pull()
    assert (await home.anna.remover.free_copy(MODEL, "ben")).copies[0].freed > 3 * LAYER_BYTES
    await trio.sleep(30)
    with pytest.raises(ChoiceError, match="only copy"):
        await home.anna.remover.free_copy(MODEL, "anna")
    assert [machine.copy().is_whole for machine in home.online] == [True, False]


async def test_concurrent_free_copy_on_two_nodes_keeps_one_whole_copy(
    clock: MockClock, home: Home
) -> None:
    async def free(machine: Machine) -> None:
        with suppress(ChoiceError):
            await machine.manager.pulls.free_copy(MODEL)

    home.upload()
    await home.anna.pull()
    await home.ben.pull()
    home.hub.fails_after = 0
    async with trio.open_nursery() as nursery:
        for machine in home.online:
            nursery.start_soon(free, machine)
    await trio.sleep(1)
    assert any(machine.copy().is_whole for machine in home.online)


@pytest.mark.slow
async def test_free_copy_frees_layers_duplicated_in_hub_cache_unless_in_use(
    clock: MockClock, home: Home
) -> None:
    original = home.upload()
    await home.pin(HALVES)
    home.cache(original)
    await home.anna.pull()
    with pytest.raises(ChoiceError, match="runs these layers"):
        await home.anna.remover.free_copy(MODEL, "anna")
    home.place({})
    assert (await home.anna.remover.free_copy(MODEL, "anna")).copies[0].freed > LAYER_BYTES
    assert home.anna.copy().is_whole
