"""Only a pull moves a name, and the old files stay until the new ones have passed their test."""

import json
import shutil
from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.engine_failure import EngineFailure, LoadOrder
from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_entry import Phase
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.records import Quarantine
from pxd.cluster.reports import StageReport
from pxd.executors.protocol import ExecutorError
from pxd.models.errors import ModelError
from pxd.models.gguf import modelfile
from pxd.serving.model_manager.offline import lost_models
from pxd.settings import DataFiles
from pxd.store.core.chunks import CHUNK_BYTES
from pxd.store.stored import stored_models
from pxd.views.stored import format_disk_size, format_removal_question, stored_bytes_on
from tests.api.fakes import serving_status
from tests.models.files import write_random
from tests.models.gguf_files import write_gguf
from tests.store.home import HALVES, LAYER_BYTES, MODEL, Home, intact_layers

pytestmark = pytest.mark.slow


async def update(home: Home, **options: bool) -> None:
    await home.anna.manager.pull(MODEL, **options)
    await trio.sleep(5)


@pytest.mark.parametrize("seed", [0, 1], ids=["same-commit", "newer-commit"])
async def test_model_whose_store_is_gone_is_listed_and_can_be_pinned_again(
    clock: MockClock, home: Home, seed: int
) -> None:
    home.upload()
    await home.anna.pull()
    machines = home.online
    for machine in machines:
        await machine.stop()
        shutil.rmtree(machine.files.store)
    for machine in machines:
        await machine.start()
    assert lost_models(home.anna.cluster) == {MODEL: MODEL}
    original = home.upload(seed=seed)
    await home.pin({"anna": (0, 4)})
    assert intact_layers(await home.anna.load(), original) == {0, 1, 2, 3}
    assert lost_models(home.anna.cluster) == {}


async def test_files_of_two_names_count_once_and_are_not_promised_as_freed(
    clock: MockClock, home: Home
) -> None:
    home.upload(note="one")
    await home.anna.pull()
    home.upload(note="two", name="acme/twin")
    await home.anna.pull("acme/twin")
    await trio.sleep(30)
    stored = [model for model in stored_models([home.anna.cluster.record]) if model.name != "demo"]
    status = replace(serving_status(), stored=stored)
    anna = replace(status.nodes[0], id="anna")
    assert stored_bytes_on(status, anna) == home.anna.used_bytes
    question = format_removal_question(status, stored[0])
    removed = await home.anna.remover.remove(stored[0].name)
    [freed] = (copy.freed for copy in removed.copies if copy.node == "anna")
    assert f"This frees {format_disk_size(freed)} " in question


async def judge(home: Home, warning: str) -> None:
    await home.anna.manager.judge_update(home.planned[MODEL], warning, has_answered=True)
    await trio.sleep(1)


async def test_pin_does_not_update_to_new_hub_revision(clock: MockClock, home: Home) -> None:
    home.upload()
    await home.pin(HALVES)
    before = home.table.entry_of(MODEL).revisions
    home.upload(seed=1)
    await home.ben.stop()
    await home.anna.manager.choose(MODEL, [])
    await home.anna.manager.choose_at_start(f"hf.co/{MODEL}")
    assert home.table.entry_of(MODEL).revisions == before


async def test_update_of_split_model_frees_old_files_after_self_test_passes(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    await home.pin(HALVES)
    size = home.ben.used_bytes
    new = home.upload(seed=1)
    home.anna.capacity = home.anna.used_bytes + 7 * LAYER_BYTES // 2
    await trio.sleep(15)
    assert "stays split" in (await home.anna.manager.pull(MODEL)).notes[0]
    await trio.sleep(5)
    assert intact_layers(await home.anna.load(), new) == {0, 1}
    assert home.ben.used_bytes > 1.9 * size
    await judge(home, "")
    assert home.ben.used_bytes < 1.1 * size
    assert home.anna.manager.view_pull(MODEL).state == "here"


async def test_chat_template_update_transfers_no_weights(clock: MockClock, home: Home) -> None:
    home.upload()
    await home.pin(HALVES)
    home.place({})
    home.upload(note="mended")
    home.hub.sent = home.ben.received = 0
    await update(home)
    assert "mended" in (await home.ben.store.metadata(MODEL) / "chat_template.jinja").read_text()
    assert home.hub.sent + home.ben.received < 2 * CHUNK_BYTES


@pytest.mark.parametrize("fault", ["noise", "load", "crashes"])
async def test_the_old_files_serve_again_after_a_failed_update(
    clock: MockClock, home: Home, fault: str
) -> None:
    old = home.upload()
    await home.pin(HALVES)
    size = home.ben.used_bytes
    home.upload(seed=1)
    await update(home)
    home.hub.fails_after = 0
    if fault == "noise":
        await judge(home, "it is broken")
    elif fault == "load":
        report = StageReport(
            model=MODEL, pipeline=MODEL, start=2, end=4, reason="it is broken", state="failed"
        )
        home.ben.cluster.update(stages=(report,))
    else:
        crash = EngineFailure("crashed", "ben", "mlx", 2, 4, "it is broken")
        order = LoadOrder(home.table.entry_of(MODEL).next)
        home.ben.cluster.update(quarantined=(Quarantine(MODEL, crash, order),))
    await trio.sleep(1)
    assert intact_layers(await home.ben.load(), old) == {2, 3}
    assert "it is broken" in home.ben.manager.view_pull(MODEL).reason
    await home.anna.manager.pulls.cancel(MODEL)
    await trio.sleep(1)
    assert home.ben.used_bytes == size


async def test_update_passes_if_old_revision_had_same_self_test_warning(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    await home.pin(HALVES)
    await judge(home, "noise")
    home.upload(seed=1)
    await update(home)
    await judge(home, "noise")
    assert home.table.entry_of(MODEL).phase == Phase.DONE


async def test_update_without_disk_space_for_both_revisions_requires_replace(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    await home.pin(HALVES)
    home.ben.capacity = home.ben.used_bytes + LAYER_BYTES + CHUNK_BYTES
    await trio.sleep(15)
    before = home.table
    new = home.upload(seed=1)
    with pytest.raises(ChoiceError, match=r"ben lacks .* --replace"):
        await update(home)
    assert home.table == before
    await update(home, replace=True)
    assert intact_layers(await home.ben.load(), new) == {2, 3}


async def test_modified_local_files_are_not_used_until_imported_again(
    clock: MockClock, home: Home
) -> None:
    original = write_random(home.root / "own")
    await home.pin(HALVES, original)
    (original / "tokenizer.json").write_text("{}")
    assert (await home.anna.load("own") / "tokenizer.json").read_text() != "{}"
    write_random(original, seed=1)
    with pytest.raises(ModelError, match="has changed since it was last pulled"):
        await home.anna.load("own")
    await home.pin(HALVES, original)
    assert intact_layers(await home.ben.load("own"), original) >= {2, 3}


async def test_moved_local_files_are_pulled_from_their_new_path(
    clock: MockClock, home: Home
) -> None:
    original = write_random(home.root / "own")
    await home.pin(HALVES, original)
    (home.root / "tidy").mkdir()
    moved = original.rename(home.root / "tidy" / "own")
    with pytest.raises(ModelError, match=r"was moved or deleted.*`pxd pull PATH`"):
        await home.anna.load("own")
    await home.anna.pull(moved)
    assert intact_layers(await home.anna.load("own"), moved) >= {0, 1}


async def test_restart_regenerates_gguf_generation_config_without_rehashing(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    await home.pin({"anna": (0, 1), "ben": (0, 1)}, write_gguf(home.root / "own.gguf"))
    monkeypatch.setitem(modelfile._LLAMA_CPP_DEFAULTS, "top_k", 7)
    monkeypatch.setattr("pxd.store.disk.hashing.hash_file", Mock(side_effect=AssertionError))
    for machine in home.online:
        await machine.stop()
        await machine.start()
        generated = await machine.load("own") / "generation_config.json"
        assert json.loads(generated.read_text())["top_k"] == 7


async def test_pull_reuses_name_for_identical_files_and_qualifies_it_otherwise(
    clock: MockClock, home: Home
) -> None:
    pull = home.anna.pull
    assert await pull(write_random(home.root / "a/tiny")) == "tiny"
    assert await home.ben.pull(write_random(home.root / "b/tiny")) == "tiny"
    assert await pull(write_random(home.root / "c/tiny", seed=1)) == "c/tiny"
    home.upload(seed=2)
    assert await pull(MODEL) == await pull(MODEL.upper()) == MODEL


async def test_pull_of_a_moved_model_folder_keeps_its_name_and_updates_its_source(
    clock: MockClock, home: Home
) -> None:
    await home.anna.pull(write_random(home.root / "a/tiny"))
    moved = shutil.move(home.root / "a", home.root / "b") / "tiny"
    assert await home.anna.pull(moved) == "tiny"
    assert home.table.sources["tiny"] == str(moved)


async def test_a_refused_model_leaves_no_name_and_no_files(clock: MockClock, home: Home) -> None:
    home.upload()
    home.anna.describe.side_effect = ExecutorError("unknown architecture")
    with pytest.raises(ChoiceError, match="unknown architecture"):
        await home.anna.pull()
    await trio.sleep(1)
    assert (home.table.names, home.hub.sent) == ((), CHUNK_BYTES)
    assert not [*home.anna.files.store.glob("*/*")]


async def test_stored_model_is_reregistered_if_its_name_is_lost_or_taken(
    clock: MockClock, home: Home
) -> None:
    await home.ben.stop()
    home.upload()
    await home.anna.pull()
    revision = home.table.revision_of(MODEL)
    await home.anna.stop()
    home.anna.table = SettingsTable()
    await home.anna.start()
    await trio.sleep(1)
    assert home.table.revision_of(MODEL) == revision

    # Meanwhile another machine gives that name to other files.
    await home.anna.stop()
    await home.ben.start()
    home.upload(seed=1)
    await home.ben.pull()
    await home.anna.start()
    await trio.sleep(1)
    assert home.anna.copy(f"{MODEL}-{revision[:6]}").is_whole


async def test_a_store_can_be_moved_to_another_disk(clock: MockClock, home: Home) -> None:
    original = home.upload()
    await home.pin(HALVES)
    home.hub.fails_after = 0
    await home.ben.stop()
    old = home.ben.files
    home.ben.files = DataFiles(old.root, str(old.root / "big"))
    shutil.copytree(old.store, home.ben.files.store, symlinks=True)
    shutil.rmtree(old.store)
    await home.ben.start()
    assert intact_layers(await home.ben.load(), original) == {2, 3}


async def test_model_pulled_from_two_paths_stays_whole_if_first_is_deleted(
    clock: MockClock, home: Home
) -> None:
    await home.anna.pull(write_random(home.root / "a/tiny"))
    await home.anna.pull(shutil.copytree(home.root / "a", home.root / "b") / "tiny")
    shutil.rmtree(home.root / "a")
    await trio.sleep(30)
    assert home.anna.copy("tiny").is_whole


async def test_untested_update_stays_whole_while_next_update_is_incomplete(
    clock: MockClock, home: Home
) -> None:
    home.cache(home.upload())
    await home.anna.pull()
    home.upload(seed=1)
    await update(home)
    shutil.rmtree(home.root / "cache")
    home.upload(seed=2)
    home.hub.fails_after = home.hub.sent + CHUNK_BYTES
    await update(home)
    assert home.anna.copy().is_whole


async def test_pull_that_finds_update_stores_full_copy_on_pulling_node(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    await home.anna.pull()
    new = home.upload(note="mended")
    await home.ben.pull()
    assert intact_layers(await home.ben.load_alone(), new) == {0, 1, 2, 3}


async def test_a_pull_copies_from_a_peer_what_the_hub_no_longer_has(
    clock: MockClock, home: Home
) -> None:
    original = home.upload()
    await home.anna.pull()
    del home.hub.repositories[MODEL]
    await home.ben.pull()
    assert intact_layers(await home.ben.load_alone(), original) == {0, 1, 2, 3}


async def test_pull_keeps_original_gguf_when_repository_adds_one_with_same_tag(
    clock: MockClock, home: Home
) -> None:
    mine = write_gguf(home.root / "upload/model-Q4_K_M.gguf")
    home.hub.publish(MODEL, mine.parent)
    name = await home.anna.pull(f"{MODEL}:{mine.name}")
    revisions = home.table.entry_of(name).revisions
    other = write_gguf(mine.with_name("model-Abliterated-Q4_K_M.gguf"), pre="llama3")
    for typed in (name, MODEL, f"{MODEL}:{mine.name}", f"{MODEL}:q4_k_m"):
        assert await home.ben.pull(typed) == name
    assert await home.anna.pull(f"{MODEL}:{other.name}") != name
    mine.unlink()
    assert f"no longer has {mine.name}" in (await home.anna.manager.pull(name)).notes[0]
    assert home.table.entry_of(name).revisions == revisions


async def test_unrelated_files_in_local_model_folder_are_not_sent_to_peers(
    clock: MockClock, home: Home
) -> None:
    folder = write_random(home.root / "own")
    needed = {path.name for path in folder.iterdir()}
    for name in ("notes.txt", "train.json", "wandb_config.json"):
        (folder / name).write_text("private")
    await home.ben.pull(await home.anna.pull(folder))
    assert {blob.file.name for blob in home.ben.store.disk.blobs.values()} == needed


async def test_cancel_of_a_first_download_deletes_it(clock: MockClock, home: Home) -> None:
    home.upload()
    await home.anna.manager.pull(MODEL)
    await home.anna.manager.pulls.cancel(MODEL)
    await trio.sleep(5)
    assert not home.anna.manager.pulls.find(MODEL)
    assert not home.anna.used_bytes


async def test_cancel_of_a_copy_keeps_the_model_of_an_absent_machine(
    clock: MockClock, home: Home
) -> None:
    upload = home.upload()
    await home.pin(HALVES)
    home.ben.leave()
    await home.anna.manager.pull(MODEL)
    await home.anna.manager.pulls.cancel(MODEL)
    home.ben.come_back()
    await trio.sleep(5)
    assert home.anna.manager.pulls.find(MODEL)
    assert intact_layers(await home.ben.load(), upload) == {2, 3}


async def test_cancel_of_a_finished_pull_is_refused(clock: MockClock, home: Home) -> None:
    home.upload()
    await home.anna.pull()
    with pytest.raises(ChoiceError, match="no pull to cancel"):
        await home.anna.manager.pulls.cancel(MODEL)


async def test_cancel_during_the_lookup_ends_the_pull(clock: MockClock, home: Home) -> None:
    async def describe(*_: object) -> None:
        await home.anna.manager.pulls.cancel(MODEL)
        await trio.sleep_forever()

    home.upload()
    home.anna.describe.side_effect = describe
    with pytest.raises(ChoiceError, match="cancelled"):
        await home.anna.pull()
    assert not home.anna.manager.pulls.find(MODEL)


@pytest.mark.parametrize("command", ["pull", "pin"])
async def test_another_machine_sees_and_cancels_a_first_check(
    clock: MockClock, home: Home, command: str
) -> None:
    async def describe(*_: object) -> None:
        await trio.sleep(2)
        assert [download.model for download in home.anna.cluster.record.downloads] == [MODEL]
        await home.ben.downloads.cancel(MODEL)
        await trio.sleep_forever()

    home.upload()
    home.anna.describe.side_effect = describe
    asked = home.anna.pull() if command == "pull" else home.anna.manager.choose(MODEL, [])
    with pytest.raises((ChoiceError, ModelError), match="cancelled"):
        await asked
    await trio.sleep(5)
    assert not home.anna.cluster.record.downloads


async def test_another_machine_retries_and_cancels_a_failing_download(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    await home.anna.manager.pull(MODEL)
    home.hub.fails_after = 0
    await trio.sleep(100)
    [attempt] = home.anna.store.sync.attempts.values()
    assert attempt.num_failures > 2
    await home.ben.downloads.retry(MODEL)
    assert attempt.num_failures <= 1
    await trio.sleep(5)
    await home.ben.downloads.cancel(MODEL)
    await trio.sleep(5)
    assert not home.ben.manager.pulls.find(MODEL)
    with pytest.raises(ChoiceError, match="no machine is downloading"):
        await home.ben.downloads.retry(MODEL)


async def test_cancel_is_refused_for_a_pulled_model_whose_folder_is_missing(
    clock: MockClock, home: Home
) -> None:
    folder = write_random(home.root / "own", shards=1)
    name = await home.anna.pull(folder)
    await home.anna.stop()
    folder.rename(home.root / "unplugged")
    await home.anna.start()
    with pytest.raises(ChoiceError, match="no pull to cancel"):
        await home.anna.manager.pulls.cancel(name)


async def test_cancel_lookups_ends_a_pin_that_waits_for_its_old_files_to_unload(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cancel_without_checkpoint(name: str) -> None:
        home.anna.manager.pulls.cancel_lookups("pin", name)

    home.upload()
    monkeypatch.setattr(home.anna.manager, "_wait_until_replaced", cancel_without_checkpoint)
    with pytest.raises(ModelError, match="cancelled"):
        await home.anna.manager.choose(MODEL, [])
