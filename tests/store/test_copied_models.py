"""Models that a user copies into the store stay there."""

import shutil

import pytest
import trio
from trio.testing import MockClock

from tests.store.home import MODEL, Home


@pytest.mark.slow
@pytest.mark.parametrize("event", ["restart-midway", "rm-of-shared-files", "backup-after-rm"])
async def test_model_copied_into_store_by_hand_is_not_garbage_collected(
    clock: MockClock, home: Home, event: str
) -> None:
    home.upload()
    home.upload(note="other", name="acme/other")
    home.ben.leave()
    await home.anna.pull()
    await home.ben.pull("acme/other")
    stick = home.root / "stick"
    shutil.copytree(home.anna.files.store, stick, ignore=shutil.ignore_patterns("views"))
    revision = home.anna.copy().revision
    machine = home.anna if event == "backup-after-rm" else home.ben

    async def restart() -> None:
        await trio.sleep(30)
        await machine.stop()
        await machine.start()
        await trio.sleep(30)

    if event != "rm-of-shared-files":
        await machine.remover.remove(MODEL if machine is home.anna else "acme/other")
    shutil.copytree(stick / "manifests", machine.files.store / "manifests", dirs_exist_ok=True)
    if event == "restart-midway":
        await restart()
    shutil.copytree(stick / "blobs", machine.files.store / "blobs", dirs_exist_ok=True)
    if event == "rm-of-shared-files":
        await machine.remover.remove("acme/other")
    await restart()
    [copy] = (copy for copy in machine.cluster.record.models if copy.revision == revision)
    assert copy.is_whole
    await machine.remover.remove(copy.name)
    assert not machine.used_bytes
