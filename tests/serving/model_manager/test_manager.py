"""A short name gets the KV cache for which its files were chosen."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import trio

from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.planning.machines import find_machine
from pxd.serving.model_manager.helper_processes import HelperProcesses
from pxd.serving.model_manager.manager import ModelManager
from pxd.settings import DataFiles
from pxd.store.disk.hashing import FileHasher
from pxd.store.importers.local import import_path
from tests.models.files import write_model
from tests.serving.views import configure, view
from tests.support.memory_network import MemoryHub

NAME = "qwen3.8:27b"


@pytest.mark.parametrize(
    ("card", "set_by_user", "is_halved"),
    [("rtx-4090", None, True), ("rtx-4090", 16, False), ("rtx-5090", None, False)],
)
async def test_8_bit_kv_is_set_and_announced_where_the_context_needs_it(
    card: str,
    set_by_user: int | None,
    is_halved: bool,
    nursery: trio.Nursery,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "pxd.store.importers.source_resolver.find_local_model", lambda _, **__: None
    )
    imported = import_path(write_model(tmp_path / "model"), FileHasher())
    monkeypatch.setattr(
        "pxd.store.importers.source_resolver.import_hub", lambda name, **_: (name, imported)
    )
    cluster = view("a")
    cluster.update(devices=make_hypothetical_node("a", find_machine(card)).devices)
    configure(cluster, NAME, {"kv_bits": set_by_user})
    store_settings = AsyncMock()
    manager = ModelManager(
        MemoryHub().network("a"),
        cluster,
        DataFiles(tmp_path),
        describe=AsyncMock(),
        helper_processes=HelperProcesses(cluster),
        set_entry=AsyncMock(),
        store_settings=store_settings,
        change_table=AsyncMock(),
        nursery=nursery,
    )
    monkeypatch.setattr(manager, "check_options", AsyncMock(return_value=None))

    notes: list[str] = []
    assert await manager.choose(NAME, notes) == NAME
    assert ":UD-Q4_K_XL" in notes[-1]
    stored = [call.args for call in store_settings.call_args_list]
    assert stored == ([(NAME, {"kv_bits": 8})] if is_halved else [])
    assert any("8 bits" in note for note in notes) == is_halved
