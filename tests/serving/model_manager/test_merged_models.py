import json
from pathlib import Path

import pytest
import trio

from pxd.models.errors import MergeError, ModelError
from pxd.models.hub.hugging_face import DEMO_DIRECTORY
from pxd.models.store.library import ModelLibrary
from pxd.models.store.model_store import ModelStore
from pxd.serving.model_manager.merge_runner import MergeRunner
from pxd.serving.model_manager.merged_models import ensure_merged_model, staging_directory
from tests.models.adapters import write_peft
from tests.models.files import write_random
from tests.serving.views import view

SHAPES = {"lora_A.weight": (4, 128), "lora_B.weight": (128, 4)}
NAMES = {f"model.layers.0.self_attn.q_proj.{part}": shape for part, shape in SHAPES.items()}


async def fetch() -> Path:
    return DEMO_DIRECTORY


async def test_a_copy_is_made_once_of_one_model_and_one_adapter(tmp_path: Path) -> None:
    store, adapter, said = ModelStore(tmp_path / "models"), tmp_path / "sql", list[str]()
    write_peft(adapter, NAMES)
    files_digest = await ensure_merged_model(
        store, MergeRunner(view("a")), "sql", "first", adapter, fetch, said.append
    )
    assert "merging its adapter: 100% done" in said
    said.clear()
    assert (
        await ensure_merged_model(
            store, MergeRunner(view("a")), "sql", "first", adapter, fetch, said.append
        )
        == files_digest
    )
    assert not said
    with pytest.raises(ModelError, match="pxd rm sql"):
        await ensure_merged_model(
            store, MergeRunner(view("a")), "sql", "second", adapter, fetch, said.append
        )
    (adapter / "chat_template.jinja").write_text("another one")
    with pytest.raises(ModelError, match="pxd rm sql"):
        await ensure_merged_model(
            store, MergeRunner(view("a")), "sql", "first", adapter, fetch, said.append
        )


async def test_a_hostile_adapter_costs_an_error(tmp_path: Path) -> None:
    store, adapter = ModelStore(tmp_path / "models"), tmp_path / "sql"
    write_peft(adapter, NAMES)
    file = adapter / "adapter_model.safetensors"
    entry = {"dtype": "F32", "shape": [1 << 40, 0], "data_offsets": [0, 1 << 40]}
    header = json.dumps(dict.fromkeys(NAMES, entry)).encode()
    file.write_bytes(len(header).to_bytes(8, "little") + header)
    with pytest.raises(ModelError, match=r"merging its adapter failed: .* is damaged"):
        await ensure_merged_model(
            store, MergeRunner(view("a")), "sql", "first", adapter, fetch, lambda _: None
        )
    assert not list((tmp_path / "models").glob("*"))


async def test_a_failed_or_canceled_copy_leaves_no_files(tmp_path: Path) -> None:
    store = ModelLibrary(tmp_path, lambda name: [name]).store

    async def fail() -> None:
        async with staging_directory(store, "sql", "source") as target:
            write_random(target, layers=1)
            raise MergeError("the adapter is damaged")

    with pytest.raises(MergeError):
        await fail()
    assert not list(tmp_path.rglob("*.safetensors"))

    with trio.CancelScope() as scope:
        async with staging_directory(store, "sql", "source") as target:
            write_random(target, layers=1)
            scope.cancel()
            await trio.lowlevel.checkpoint()
    assert not list(tmp_path.rglob("*.safetensors"))
