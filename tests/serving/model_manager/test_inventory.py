"""What a node's record says of the models that it has files of."""

import shutil
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from pxd.cluster.records import ModelChoice, ModelOnDisk, NodeRecord
from pxd.models.hub.hub_cache import RECEIPTS, repository_directory
from pxd.models.store.files_digest import digest_files
from pxd.models.store.library import ModelLibrary
from pxd.serving.model_manager.inventory import RESCAN_S, Inventory
from pxd.serving.model_manager.stored import stored_models
from tests.models.files import du, flip, keep_part, write_model
from tests.serving.views import view

pytestmark = pytest.mark.usefixtures("hub_cache")


class Record:
    """What a node publishes about the user's models below `root`."""

    def __init__(self, root: Path, nursery: trio.Nursery) -> None:
        self.root = root
        self.view = view("a")
        self.inventory = Inventory(self.view, ModelLibrary(root / "cache", self.view.sources_of))
        nursery.start_soon(self.inventory.run)

    @property
    def published(self) -> dict[str, ModelOnDisk]:
        return {model.name: model for model in self.view.record.models if model.name != "demo"}

    async def now(self, *names: str) -> dict[str, ModelOnDisk]:
        sources = tuple((name, str(self.root / name)) for name in names)
        self.view.update(choice=ModelChoice(1, "a", names, sources=sources))
        self.view.changed.notify()
        await trio.sleep(1)
        return self.published


async def test_the_record_follows_what_is_here(
    clock: MockClock, nursery: trio.Nursery, tmp_path: Path
) -> None:
    record = Record(tmp_path, nursery)
    tiny = write_model(tmp_path / "tiny")
    tiny.with_name("broken").mkdir()
    [held] = (await record.now("tiny", "tiny", "broken", "absent")).values()
    assert (held.name, held.fingerprint, held.source) == ("tiny", digest_files(tiny), str(tiny))
    assert (held.is_original, held.is_whole, held.managed_bytes) == (True, True, 0)
    assert held.external_bytes == du(*tiny.iterdir())
    write_model(tmp_path / "absent")
    await trio.sleep(RESCAN_S)
    assert "tools" in held.capabilities
    record.inventory.withdraw_tools(held.fingerprint)
    assert "tools" not in (await record.now("tiny", "absent"))["tiny"].capabilities
    assert record.published.keys() == {"absent", "tiny"}
    shutil.rmtree(tiny)
    record.inventory.invalidate("tiny")
    assert (await record.now("tiny", "absent")).keys() == {"absent"}
    assert await record.now() == {}


async def test_damaged_and_hostile_files_leave_the_record_valid(
    clock: MockClock, nursery: trio.Nursery, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (write_model(tmp_path / "bytes") / "tokenizer.json").write_bytes(
        b'{"added_tokens": [{"content": "\xff"}]}'
    )
    config = write_model(tmp_path / "half") / "config.json"
    config.write_text(config.read_text().replace("{", r'{"architectures": "\ud800",', 1))
    (receipts := repository_directory("a/b") / RECEIPTS).mkdir(parents=True)
    (receipts / "1").write_bytes(b'{"data": "\xff", "file": "c/f"}')
    (receipts / "2").write_bytes(rb'{"data": "a\u0000/b", "file": "c/f"}')
    (receipts / "3").mkdir()
    record, deep = Record(tmp_path, nursery), tmp_path.joinpath(*["d" * 200] * 3)
    deep.mkdir(parents=True)
    record.view.local_sources["long"] = str(write_model(deep / "long"))
    assert (await record.now("bytes", "half")).keys() == {"bytes"}
    assert "bug" not in caplog.text


async def test_weights_that_are_replaced_are_published(
    clock: MockClock, nursery: trio.Nursery, tmp_path: Path
) -> None:
    record = Record(tmp_path, nursery)
    tiny = write_model(tmp_path / "tiny")
    before = (await record.now("tiny"))["tiny"]
    flip(tiny / "model.safetensors", 1200, secretly=True)
    await trio.sleep(RESCAN_S)
    assert record.published["tiny"].fingerprint == digest_files(tiny) != before.fingerprint


async def test_what_came_from_other_nodes_is_a_copy(
    clock: MockClock, nursery: trio.Nursery, tmp_path: Path
) -> None:
    source = write_model(tmp_path / "elsewhere")
    keep_part("tiny", source, tmp_path / "cache", frozenset())
    held = (await Record(tmp_path, nursery).now("tiny"))["tiny"]
    assert (held.fingerprint, held.is_original) == (digest_files(source), False)
    assert (held.layer_ranges, held.external_bytes) == ((), 0)
    assert held.managed_bytes == du(
        *(path for path in tmp_path.glob("cache/**/*") if path.is_file())
    )


def test_a_model_is_complete_if_copies_of_one_revision_have_all_layers_together() -> None:
    def complete(*copies: tuple[str, int, int]) -> bool:
        [model] = stored_models(
            NodeRecord(
                id=f"{i}",
                name="n",
                models=(ModelOnDisk("m", mark, layers=8, layer_ranges=((a, b),)),),
            )
            for i, (mark, a, b) in enumerate(copies)
        )
        return model.complete

    assert complete(("x", 3, 8), ("y", 0, 1), ("x", 0, 4))
    assert not complete(("x", 4, 8), ("x", 0, 3))
    assert not complete(("x", 4, 8), ("y", 0, 4))


async def test_a_node_says_so_if_it_cannot_list_all_its_models(
    clock: MockClock, nursery: trio.Nursery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.serving.model_manager.inventory.MAX_MODELS", 1)
    record = Record(tmp_path, nursery)
    for name in ("one", "two"):
        write_model(tmp_path / name)
    assert (await record.now("one", "two")).keys() == {"one"}
    assert "such as two" in record.view.record.problem
    await record.now("one")
    assert not record.view.record.problem
