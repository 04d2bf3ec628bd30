"""Bytes come from the nearest place, once, and are compared with the published digest."""

import hashlib
import shutil
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.plans import StagePlan
from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.stamps import FileStamp
from pxd.p2p.network import CallFailed
from pxd.store.checker import SCRUB_POLL_S
from pxd.store.core.chunks import CHUNK_BYTES
from pxd.store.core.manifest import File
from pxd.store.importers.local import find_on_this_machine
from pxd.store.transfer.protocol import READ, ReadRequest
from tests.models.files import flip, write_random
from tests.store.home import HALVES, LAYER_BYTES, MODEL, Home, intact_layers

pytestmark = pytest.mark.slow

SWAPPED = {"ben": (0, 2), "anna": (2, 4)}
ALL = {0, 1, 2, 3}
IN_LAST_LAYER = 3 * LAYER_BYTES + LAYER_BYTES // 2


async def test_each_node_stores_its_layers_and_asks_peers_before_the_hub(
    clock: MockClock, home: Home
) -> None:
    original = home.upload()
    await home.pin(HALVES)
    assert intact_layers(await home.anna.load(), original) == {0, 1}
    assert intact_layers(directory := await home.ben.load(), original) == {2, 3}
    assert "model.layers.1.mlp.weight" in describe_files(directory).incomplete_tensors
    assert [machine.copy().proof for machine in home.online] == ["proven"] * 2
    home.hub.sent = 0
    home.place(SWAPPED)
    assert intact_layers(await home.ben.load(), original) == ALL
    assert home.hub.sent == 0
    assert not (home.root / "cache").exists()


async def test_download_resumes_after_hub_outage_restart_and_squashed_commits(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    home.hub.fails_after = 3 * LAYER_BYTES
    await home.anna.manager.pull(MODEL)
    await trio.sleep(60)
    assert home.anna.manager.view_pull(MODEL).state == "fetching"
    [download] = home.anna.cluster.record.downloads
    assert (download.bytes_per_s, download.done_bytes > CHUNK_BYTES) == (0, True)
    assert "HTTP status 503" in download.error
    home.hub.sent = 0
    await home.anna.stop()
    home.upload()
    home.hub.fails_after = None
    await home.anna.start()
    await home.anna.manager.wait_until_pulled(MODEL)
    assert home.hub.sent <= download.total_bytes - download.done_bytes


async def test_load_fails_if_hub_no_longer_has_the_partly_fetched_revision(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    await home.pin({"anna": (0, 2)})
    home.upload(seed=1)
    home.place(HALVES)
    with pytest.raises(ModelError, match="no longer has this revision"):
        await home.ben.load()


async def test_layers_are_fetched_from_mirror_without_range_support(
    clock: MockClock, home: Home
) -> None:
    original = home.upload()
    home.hub.supports_ranges = False
    await home.pin(HALVES)
    assert intact_layers(await home.ben.load(), original) == {2, 3}


async def test_on_demand_load_does_not_start_a_download(clock: MockClock, home: Home) -> None:
    home.upload()
    home.on_demand = True
    with pytest.raises(ModelError, match="requests do not start downloads"):
        await home.pin(HALVES)


async def test_a_damaged_download_of_a_split_file_is_refused_until_repaired(
    clock: MockClock, home: Home
) -> None:
    original = home.upload()
    await home.pin({"anna": (0, 2)})
    home.hub.damaged_offset = IN_LAST_LAYER
    home.hub.fails_after = home.hub.sent + 2 * LAYER_BYTES + CHUNK_BYTES
    home.place(HALVES)
    await trio.sleep(5)
    assert MODEL in home.ben.reloaded
    with trio.move_on_after(30) as refused:
        await home.ben.load()
    assert refused.cancelled_caught
    assert home.ben.cluster.faults.collect_recent(trio.current_time())
    home.hub.fails_after = None
    assert intact_layers(await home.ben.load(), original) == {2, 3}
    await trio.sleep(30)
    assert not home.ben.cluster.faults.collect_recent(trio.current_time())
    assert home.anna.copy().layer_ranges == ((0, 2),)


async def test_a_peer_that_sends_wrong_bytes_is_passed_over(clock: MockClock, home: Home) -> None:
    original = write_random(home.root / "own")
    await home.ben.pull(await home.anna.pull(original))
    home.tamper = lambda sender, data: data[::-1] if sender == "anna" else data
    await home.carl.start()
    await home.carl.pull("own")
    assert intact_layers(await home.carl.store.metadata("own"), original) == ALL


@pytest.mark.parametrize("offset", [20, IN_LAST_LAYER], ids=["header", "weights"])
async def test_only_a_damaged_chunk_is_fetched_again(
    clock: MockClock, home: Home, offset: int
) -> None:
    original = write_random(home.root / "own", shards=1)
    await home.pin(HALVES, original)
    [file] = (await home.ben.load("own")).glob("*.safetensors")
    await home.ben.stop()
    flip(file, offset, secretly=True)
    home.ben.received = 0
    await home.ben.start()
    assert intact_layers(await home.ben.load("own"), original) == {2, 3}
    assert home.ben.received == CHUNK_BYTES


@pytest.mark.parametrize(
    "pattern",
    ["blobs/*.chunks", "blobs/*.proof", "blobs/*.verified", "manifests/*", "views/*/.pxd/*"],
)
async def test_corrupt_store_metadata_is_recovered_without_hub_download(
    clock: MockClock, home: Home, pattern: str
) -> None:
    original = home.upload()
    await home.pin(HALVES)
    home.hub.fails_after = 0
    await home.ben.stop()
    for path in home.ben.files.store.glob(pattern):
        flip(path, path.stat().st_size - 1)
    await home.ben.start()
    assert intact_layers(await home.ben.load(), original) == {2, 3}


async def test_bit_rot_is_found_and_repaired(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.store.checker.SCRUB_AFTER_S", -1e10)
    monkeypatch.setattr("pxd.store.sync.RESCAN_S", 300)
    monkeypatch.setattr("pxd.store.disk.blob.Blob._stamps", lambda _: (FileStamp(1, 1, 1, 1),) * 2)
    monkeypatch.setattr(trio.from_thread, "run", lambda *_: None)
    original = home.upload()
    await home.pin(HALVES)
    [file] = (await home.ben.load()).glob("*.safetensors")
    home.place({})
    flip(file, IN_LAST_LAYER)
    await trio.sleep(SCRUB_POLL_S + 600)
    assert home.ben.reloaded == [MODEL]
    assert intact_layers(file.parent, original) == {2, 3}
    assert home.ben.cluster.faults.collect_recent(trio.current_time()), "the disk may be failing"
    await home.anna.remover.remove(MODEL)
    await trio.sleep(5)
    assert not home.ben.cluster.faults.collect_recent(trio.current_time())


async def test_two_small_disks_swap_their_layers_without_the_hub(
    clock: MockClock, home: Home
) -> None:
    original = home.upload()
    await home.pin(HALVES)
    home.hub.fails_after = 0
    home.anna.capacity = home.ben.capacity = 9 * CHUNK_BYTES
    home.place(SWAPPED)
    assert intact_layers(await home.anna.load(), original) >= {2, 3}
    assert intact_layers(await home.ben.load(), original) >= {0, 1}
    assert all(machine.used_bytes <= machine.capacity for machine in home.online)


async def test_full_disk_fails_load_instead_of_evicting_last_copy_of_layers(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    await home.pin(HALVES)
    for machine in home.online:
        machine.capacity = machine.used_bytes
    home.place(SWAPPED)
    with pytest.raises(ModelError, match="no space left"):
        await home.anna.load()
    assert [machine.copy().layer_ranges for machine in home.online] == [((0, 2),), ((2, 4),)]


async def test_a_node_restarts_and_serves_on_a_full_disk(clock: MockClock, home: Home) -> None:
    home.upload()
    await home.pin(HALVES)
    await home.ben.stop()
    home.ben.is_full = True
    await home.ben.start()
    await home.ben.load()


async def test_pull_without_disk_space_fails_and_leaves_no_files_or_entry(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    home.anna.capacity = 3 * LAYER_BYTES
    with pytest.raises(ChoiceError, match=r"no space left.*`pxd pin`"):
        await home.anna.pull()
    await trio.sleep(1)
    assert (home.anna.used_bytes, home.table.names) == (0, ())


async def test_hub_cache_is_used_in_place_and_if_deleted_refetched_only_by_pull(
    clock: MockClock, home: Home
) -> None:
    home.cache(home.upload())
    await home.anna.pull()
    assert home.anna.copy().external_bytes > 4 * LAYER_BYTES > 4 * home.anna.used_bytes
    await home.anna.stop()
    shutil.rmtree(home.root / "cache")
    await home.anna.start()
    await home.anna.store.metadata(MODEL)
    await trio.sleep(30)
    assert not home.anna.copy().layer_ranges
    await home.anna.pull()
    assert home.anna.copy().is_whole


async def test_patched_weights_in_the_hubs_cache_are_neither_used_nor_deleted(
    clock: MockClock, home: Home
) -> None:
    original = home.upload()
    [file] = home.cache(original).glob("*.safetensors")
    flip(file, IN_LAST_LAYER)
    await home.anna.pull()
    assert intact_layers(await home.anna.store.metadata(MODEL), original) == ALL
    await home.anna.remover.remove(MODEL)
    assert intact_layers(file.parent, original) == {0, 1, 2}


async def test_peer_read_of_a_borrowed_blob_changed_on_disk_fails(
    clock: MockClock, home: Home
) -> None:
    original = write_random(home.root / "own", shards=1)
    await home.anna.pull(original)
    [blob] = [blob for blob in home.anna.store.disk.blobs.values() if blob.is_borrowed]
    blob.path.write_bytes(b"secret".ljust(blob.file.size))
    for offset, size in ((0, CHUNK_BYTES), (0, 6), (1 << 60, CHUNK_BYTES)):
        request = ReadRequest(1, blob.file.sha256, offset, size)
        with pytest.raises(CallFailed):
            await home.ben.network.call("anna", READ, request, timeout=1)
    assert home.ben.received == 0


async def test_have_changed_detects_modified_weights_but_not_chmod_or_pull(
    clock: MockClock, home: Home
) -> None:
    original = write_random(home.root / "own", shards=1)
    [file] = original.glob("*.safetensors")
    name = await home.pin(HALVES, original)
    model = home.planned[name]
    async with home.ben.store.open_stage(
        model, StagePlan("ben", 2, 4), print, reread=False
    ) as files:
        await home.ben.pull(name)
        assert not files.have_changed(is_loaded=True)
        flip(files.directory / file.name, IN_LAST_LAYER, secretly=True)
        assert files.have_changed(is_loaded=True)
    async with home.anna.store.open_stage(
        model, StagePlan("anna", 0, 2), print, reread=False
    ) as files:
        file.chmod(0o600)
        assert not files.have_changed(is_loaded=True)
        flip(file, LAYER_BYTES, secretly=True)
        assert files.have_changed(is_loaded=True)
        file.unlink()
        assert files.have_changed(is_loaded=False)


async def test_a_pull_ends_only_once_a_damaged_download_is_repaired(
    clock: MockClock, home: Home
) -> None:
    original = home.upload()
    home.hub.damaged_offset = IN_LAST_LAYER
    await home.anna.pull()
    assert intact_layers(await home.anna.store.metadata(MODEL), original) == ALL


async def test_a_deleted_blob_is_fetched_again(clock: MockClock, home: Home) -> None:
    original = home.upload()
    await home.pin(HALVES)
    [file] = (await home.ben.load()).glob("*.safetensors")
    file.resolve().unlink()
    assert intact_layers(await home.ben.load(), original) == {2, 3}


@pytest.mark.parametrize("name", ["vocab.txt", "model.safetensors", "model.gguf"])
def test_find_on_this_machine_ignores_peer_path_to_non_weights_file(
    tmp_path: Path, name: str
) -> None:
    (private := tmp_path / "pin").write_bytes(b"PIN 1234")
    guess = File(name, 8, hashlib.sha256(b"PIN 1234").hexdigest(), 8, path=str(private))
    assert not find_on_this_machine(guess)


async def test_shared_folder_file_is_used_in_place_and_only_own_layers_verified(
    clock: MockClock, home: Home
) -> None:
    home.shares_folders = True
    [file] = (original := home.upload()).glob("*.safetensors")
    name = await home.pin(HALVES, original)
    file.chmod(0o600)
    assert (await home.ben.load(name) / file.name).samefile(file)
    [blob] = [blob for blob in home.ben.store.disk.blobs.values() if blob.file.is_weights]
    assert 0 < blob.unchecked.bit_length() <= 2 * LAYER_BYTES // CHUNK_BYTES + 1


@pytest.mark.parametrize("offset", [LAYER_BYTES // 2, 3 * LAYER_BYTES], ids=["later", "at-once"])
async def test_a_different_file_at_the_shared_path_is_not_used(
    clock: MockClock, home: Home, offset: int
) -> None:
    original = home.upload()
    await home.anna.pull()
    [file] = home.cache(original).glob("*.safetensors")
    flip(file, offset, secretly=True)
    home.shares_folders = True
    await home.pin(HALVES)
    assert intact_layers(await home.ben.load(), original) >= {2, 3}
    home.place(SWAPPED)
    assert intact_layers(await home.ben.load(), original) >= {0, 1}
