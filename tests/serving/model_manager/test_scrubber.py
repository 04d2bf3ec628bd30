"""Damage that leaves no trace in a file's times is found in the background."""

import time
from pathlib import Path
from typing import Any

import pytest
import trio

from pxd.cluster.records import ModelOnDisk
from pxd.models.store.chunks import ChunkedFile
from pxd.models.store.integrity import scrub_weights
from pxd.models.store.library import ModelLibrary
from pxd.serving.model_manager import scrubber
from pxd.serving.model_manager.source import ModelSource
from tests.models.files import write_random
from tests.models.store.corruption import UP, flip_weight, verify
from tests.serving.views import view


async def test_silent_damage_is_named_and_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrubber, "POLL_S", 0.0)
    monkeypatch.setattr(scrubber, "CPU_SHARE", 100.0)
    events: list[str] = []
    library = ModelLibrary(tmp_path, on_damage=lambda _, why: events.append(why))
    write_random(library.store.staging_directory("copy"))
    library.store.commit_staged("copy", "original")
    [copy] = library.store.directories("copy")
    file = flip_weight(copy)
    ChunkedFile(file).mark_verified()
    assert not verify(copy)
    assert not scrub_weights(copy, library.digests_dir, time.time() - 60, lambda _: None)

    class Peers:
        def holders(self, name: str) -> list[str]:
            return ["ben"]

        async def fetch_layers(self, name: str, *_: object) -> Path:
            events.append(f"fetched {name}")
            scope.cancel()
            return copy

    async def on_damage(name: str) -> None:
        events.append(name)

    cluster = view("a", clock=lambda: time.time() + scrubber.SCRUB_AFTER_S + 60)
    cluster.update(models=(ModelOnDisk("copy", layers=4, layer_ranges=((0, 4),)),))
    peers: Any = Peers()
    models = ModelSource(cluster, library, peers, peers, peers)
    with trio.fail_after(30), trio.CancelScope() as scope:
        await scrubber.Scrubber(cluster, library, models, on_damage).run()
    named = f"{UP} in {file.name} did not match its digest on this node's disk"
    assert events == [named, "copy", "fetched copy"]
