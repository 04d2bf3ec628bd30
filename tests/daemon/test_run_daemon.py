"""A daemon that is told to stop before it has any parts."""

from collections.abc import Callable
from pathlib import Path

import pytest

from pxd.cluster.records import Device
from pxd.daemon import node, run_daemon
from pxd.settings import Settings


async def test_a_signal_during_the_import_ends_the_daemon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def signalled(stop: Callable[[bool], None]) -> None:
        stop(False)

    monkeypatch.setattr(run_daemon, "stop_on_signal", signalled)
    # This machine was measured before, so nothing has to be waited for after the import.
    monkeypatch.setattr(run_daemon, "load_cached_devices", lambda _: (Device(executors=("mlx",)),))
    monkeypatch.setattr(run_daemon, "_prepare_executors", lambda *_: None)
    monkeypatch.delattr(node, "Node")
    await run_daemon.run(Settings(data_dir=tmp_path, name="anna", mdns=False), started=print)
