"""One model never holds up another."""

import threading
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from pxd.models.errors import ModelError
from pxd.models.stamps import stamp_of
from pxd.store.disk import model_directory
from pxd.store.transfer.sources import Sources
from tests.models.files import write_random
from tests.store.home import HALVES, LAYERS, MODEL, Home, intact_layers

OTHER = "acme/other"


@pytest.mark.slow
@pytest.mark.parametrize("slow_layers", [1, LAYERS], ids=["smaller", "as-large"])
async def test_a_slow_download_holds_up_no_other(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch, slow_layers: int
) -> None:
    download = Sources._download

    async def download_slowly(self: Sources, hub: Any, *arguments: Any) -> None:
        if hub._file.hub.repository == MODEL:
            await trio.sleep(36_000)
        await download(self, hub, *arguments)

    monkeypatch.setattr(Sources, "_download", download_slowly)
    home.upload()
    home.upload(seed=1, name=OTHER)
    home.place({"anna": (0, slow_layers)}, await home.anna.manager.choose(MODEL, []))
    await trio.sleep(5)
    await home.anna.pull(OTHER)
    assert not home.anna.copy().layer_ranges


async def test_models_that_share_a_file_download_it_once(clock: MockClock, home: Home) -> None:
    [file] = home.upload().glob("*.safetensors")
    home.upload(note="other", name=OTHER)
    async with trio.open_nursery() as nursery:
        for name in (MODEL, OTHER):
            nursery.start_soon(home.anna.pull, name)
    assert home.hub.sent < 1.5 * file.stat().st_size


@pytest.mark.slow
async def test_restart_lists_all_models_but_builds_model_directories_lazily(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    home.upload()
    home.upload(seed=1, name=OTHER)
    await home.pin(HALVES)
    await home.ben.pull(OTHER)
    await trio.sleep(15)
    listed = home.ben.cluster.record.models
    await home.ben.stop()
    monkeypatch.setattr(
        model_directory, "read_layout", read_layout := Mock(wraps=model_directory.read_layout)
    )
    await home.ben.start()
    assert home.ben.cluster.record.models == listed
    directory = await home.ben.load()
    assert [call.args[0] for call in read_layout.call_args_list] == [directory]


@pytest.mark.slow
async def test_a_disk_that_hangs_holds_up_only_its_own_model(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Threads really block here, so the clock is real."""
    stuck = write_random(home.root / "nas/stuck")
    fine = write_random(home.root / "fine", seed=1)
    await home.anna.pull(stuck)
    is_back = threading.Event()

    def hang(path: Path) -> object:
        if path.is_relative_to(stuck):
            is_back.wait()
        return stamp_of(path)

    for module in ("disk.blob", "sync"):
        monkeypatch.setattr(f"pxd.store.{module}.STALLED_AFTER_S", 0.1)
    monkeypatch.setattr("pxd.store.disk.blob.stamp_of", hang)
    try:
        await home.anna.stop()
        await home.anna.start()
        await home.ben.pull(await home.anna.pull(fine))
        assert intact_layers(await home.ben.store.metadata("fine"), fine) == {*range(LAYERS)}
        await home.anna.remover.remove("fine")
        with monkeypatch.context() as patch:
            patch.setattr("pxd.store.store.DISK_TIMEOUT_S", 0.1)
            with pytest.raises(ModelError, match=f"the disk that holds {stuck} does not respond"):
                await home.anna.store.metadata("stuck")
    finally:
        is_back.set()
    await home.anna.store.metadata("stuck")
