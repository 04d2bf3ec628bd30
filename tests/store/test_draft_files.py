"""A model is complete without its draft file."""

from pathlib import Path

import numpy as np
import pytest
import trio
from trio.testing import MockClock

from pxd.cluster.model_entry import Phase
from pxd.models.catalog import find_draft_file
from pxd.models.describe import describe_files
from pxd.models.gguf.directory import DRAFT_FILE
from pxd.planning.model import Layout
from tests.models import fake_hub
from tests.models.gguf_files import write_gguf
from tests.store.home import Home, Machine

pytestmark = pytest.mark.slow

REPOSITORY = "unsloth/Qwen3.8-Flash-Next-GGUF"
FILE_BYTES = 8 << 20


def write(path: Path, architecture: str = "llama") -> Path:
    filler = np.ones(FILE_BYTES // 4, np.float32)
    return write_gguf(path, lambda file: file.add_tensor("blk.0.x", filler), "smollm", architecture)


def publish_model(home: Home) -> None:
    home.hub.publish(REPOSITORY, write(home.root / "model/M-Q8_0.gguf").parent)


def publish_draft_file(home: Home) -> Path:
    repository, _, path = find_draft_file(REPOSITORY).partition(":")
    file = write(home.root / "draft" / path, "dflash")
    home.hub.publish(repository, home.root / "draft")
    return file


async def load_holes(machine: Machine, name: str) -> frozenset[str]:
    machine.home.place({machine.name: (0, 1)}, name)
    return describe_files(await machine.load(name)).incomplete_tensors


@pytest.mark.parametrize("fault", ["deleted", "overwritten"])
async def test_stage_loads_despite_deleted_or_corrupt_draft_file(
    clock: MockClock, home: Home, fault: str
) -> None:
    file = write(home.root / "own/dflash-M.gguf", "dflash")
    name = await home.anna.pull(write(home.root / "own/M.gguf"))
    if fault == "deleted":
        file.unlink()
    else:
        file.write_bytes(bytes(file.stat().st_size))
    for machine in (home.anna, home.ben):
        assert await load_holes(machine, name) == {DRAFT_FILE}
    assert home.anna.copy(name).is_whole


@pytest.mark.parametrize("fault", ["404", "wrong-hash"])
async def test_a_failed_download_of_a_draft_file_is_left_to_the_next_pull(
    clock: MockClock, home: Home, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish_model(home)
    file = publish_draft_file(home)
    name = await home.anna.manager.choose(REPOSITORY, [])
    with monkeypatch.context() as patch:
        digests = {path: fake_hub._digest(path) for path in home.root.glob("*/*.gguf")}
        patch.setattr(fake_hub, "_digest", digests.get)
        if fault == "404":
            file.unlink()
        else:
            file.write_bytes(file.read_bytes()[:-4] + b"oops")
        await load_holes(home.ben, name)
        await trio.sleep(60)
        assert await load_holes(home.ben, name) == {DRAFT_FILE}
    publish_draft_file(home)
    # Only a pull on the machine with the wrong bytes has those fetched again at once.
    await (home.anna if fault == "404" else home.ben).pull(name)
    await trio.sleep(60)
    assert not await load_holes(home.ben, name)


async def test_a_stage_fetches_the_draft_file_only_once_it_has_memory_for_it(
    clock: MockClock, home: Home
) -> None:
    publish_model(home)
    publish_draft_file(home)
    name = await home.anna.manager.choose(REPOSITORY, [])
    home.layout = Layout()
    await load_holes(home.ben, name)
    await trio.sleep(60)
    assert await load_holes(home.ben, name) == {DRAFT_FILE}
    home.layout = Layout(draft_bytes=FILE_BYTES)
    assert not await load_holes(home.ben, name)


async def test_an_update_downloads_only_the_draft_file_while_the_old_files_serve(
    clock: MockClock, home: Home
) -> None:
    publish_model(home)
    name = await home.anna.pull(REPOSITORY)
    file = publish_draft_file(home)
    home.hub.sent = 0
    home.hub.fails_after = FILE_BYTES * 3 // 4  # Too little for the weights, too.
    await home.anna.manager.pull(name)
    await trio.sleep(60)
    assert home.table.entry_of(name).phase == Phase.FETCHING
    home.hub.fails_after = None
    home.hub.paths.clear()
    await home.anna.manager.wait_until_pulled(name)
    assert not home.anna.manager.view_pull(name).notes
    assert not await load_holes(home.anna, name)
    assert all(file.name in path for path in home.hub.paths)


async def test_a_model_stays_whole_if_its_new_draft_file_does_not_fit(
    clock: MockClock, home: Home
) -> None:
    publish_model(home)
    home.anna.capacity = FILE_BYTES * 3 // 2
    name = await home.anna.pull(REPOSITORY)
    publish_draft_file(home)
    await home.anna.pull(name)
    [note] = home.anna.manager.view_pull(name).notes
    assert "lacks its draft file" in note
    assert all(copy.is_whole for copy in home.anna.store.disk.copies.values())
    assert await load_holes(home.anna, name) == {DRAFT_FILE}
