"""Models that people want to have on a node, in virtual time."""

import errno
import json
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_names import name_for
from pxd.cluster.model_spec import Revision
from pxd.cluster.records import Device, StageReport
from pxd.identity import NodeState
from pxd.models.describe import describe_files
from pxd.models.errors import ConversionError, ModelError
from pxd.models.files_to_send import SharedFiles
from pxd.models.library import ModelLibrary
from pxd.serving.models.downloads import MAX_ADDED, QUANTIZE_AGAIN_S, RETRY_S, Downloads
from pxd.serving.models.inventory import Inventory
from pxd.serving.models.quantized_copies import Quantize
from tests.models.files import write_random
from tests.serving.views import Described, Remembered, set_revision, view

pytestmark = pytest.mark.usefixtures("hub_cache")


class Models:
    """Fetches in a second, but for what `refuses` says. `directories` are here already, and
    `on_peers` is what other nodes have."""

    def __init__(self) -> None:
        self.directories: dict[str, Path] = {}
        self.on_peers: set[str] = set()
        self.refuses: dict[str, str] = {}
        self.fetched: list[str] = []
        self.latest = Revision()

    async def located(self, asked: str, **_: object) -> str:
        return asked

    async def choose(self, name: str, *, update: bool) -> Revision:
        if name == "nonsense":
            raise ModelError("there is no model 'nonsense'")
        return self.latest

    async def check(self, name: str, revision: Revision) -> None:
        pass

    async def directory(
        self, name: str, fingerprint: str, start: int, end: int | None, progress: object, **_: str
    ) -> Path:
        await trio.sleep(1)
        if name in self.directories:
            return self.directories[name]
        if name in self.refuses:
            raise ModelError(self.refuses[name])
        assert (fingerprint, start, end) == (self.latest.fingerprint, 0, None)
        self.fetched.append(name)
        return Path("/models") / name

    verified = directory

    def holders(self, name: str) -> list[str]:
        return ["ben"] if name in self.on_peers else []


class Node:
    def __init__(
        self,
        root: Path,
        *names: str,
        quantize: Quantize | None = None,
        recipes: Mapping[str, tuple[str, int]] = MappingProxyType({}),
    ) -> None:
        self.models = Models()
        added = {name_for(source): source for source in names}
        sources = {name: source for name, source in added.items() if name != source}
        state = NodeState(added=tuple(added), quantized=recipes, local_sources=sources)
        self.disk = Remembered(state)
        self.described = Described("a")
        self.view = view("a", gossip=self.described, saved=self.disk)
        self.library = ModelLibrary(root, self.view.sources_of)
        self.inventory = Inventory(self.view, self.library)
        self.added = Downloads(
            self.view,
            self.models,  # type: ignore[arg-type]
            self.models,  # type: ignore[arg-type]
            self.library,
            self.inventory,
            quantize,
            partial(set_revision, self.view),
        )

    @property
    def saved(self) -> tuple[tuple[str, ...], Mapping[str, tuple[str, int]]]:
        return self.disk.state.added, self.disk.state.quantized

    def serves(self, *models: str) -> None:
        stages = (StageReport(model=m, pipeline="p", start=0, end=1, state="ready") for m in models)
        self.described.update(stages=tuple(stages))

    def states(self) -> dict[str, str]:
        return {view.name: view.state for view in self.added.views()}


async def code(call) -> str:
    with pytest.raises(ChoiceError) as caught:
        await call
    return caught.value.code


async def test_a_model_is_fetched_and_remembered(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    node = Node(tmp_path, "acme/before")
    await nursery.start(node.added.run)
    view = await node.added.add("acme/other")
    assert (view.name, view.state) == ("acme/other", "fetching")
    assert node.saved == (("acme/other", "before"), {})
    await trio.sleep(2)
    assert node.states() == {"before": "here", "acme/other": "here"}
    assert sorted(node.models.fetched) == ["acme/other", "before"]


async def test_what_was_here_is_looked_for_again_when_it_is_added_again(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    node = Node(tmp_path, "acme/other")
    await nursery.start(node.added.run)
    await trio.sleep(2)
    node.models.refuses = {"other": "Hugging Face cannot be reached"}
    async with trio.open_nursery() as both:
        for name in ("other", "acme/other"):
            both.start_soon(node.added.add, name)
    await trio.sleep(2)
    assert node.states() == {"other": "failed"}
    node.models.refuses = {}
    assert (await node.added.add("other")).state == "fetching"
    await trio.sleep(2)
    assert node.states() == {"other": "here"}


async def test_what_cannot_be_had_is_tried_again(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    node = Node(tmp_path)
    node.models.refuses = {"acme/other": "no space left"}
    await nursery.start(node.added.run)
    assert await code(node.added.add("nonsense")) == "bad_model"
    await node.added.add("acme/other")
    await trio.sleep(2)
    [view] = node.added.views()
    assert (view.state, view.reason) == ("failed", "no space left")
    node.models.refuses = {}
    await trio.sleep(RETRY_S + 2)
    assert node.states() == {"acme/other": "here"}


async def test_removing(clock: MockClock, tmp_path: Path, nursery: trio.Nursery) -> None:
    node = Node(tmp_path, "acme/other")
    await nursery.start(node.added.run)
    node.serves("other")
    assert await code(node.added.remove("other")) == "in_use"
    node.serves()
    assert await node.added.remove("other") == (0, [])
    await trio.sleep(RETRY_S)
    assert (node.states(), node.models.fetched, node.saved) == ({}, [], ((), {}))


async def test_no_more_than_a_record_can_hold(clock: MockClock, tmp_path: Path) -> None:
    node = Node(tmp_path, *(f"acme/{number}" for number in range(MAX_ADDED)))
    assert await code(node.added.add("acme/other")) == "full"


class Making(Node):
    """A node that has a directory and quantises it in a second; `breaks` is raised first."""

    def __init__(self, root: Path, *names: str, **more: Any) -> None:
        self.source = write_random(root / "source", layers=1)
        self.made: list[tuple[Path, int]] = []
        self.breaks: Exception | None = None
        self.root = root / "cache" / "models"
        super().__init__(root / "cache", *names, quantize=self.quantize, **more)
        self.models.directories = {"source": self.source}

    async def quantize(
        self, source: Path, target: Path, bits: int, progress: Callable[[float], None]
    ) -> None:
        write_random(target, layers=1)
        self.made.append((source, bits))
        progress(0.5)
        await trio.sleep(1)
        if self.breaks is not None:
            raise self.breaks

    def left(self) -> list[str]:
        """What is in the store, whatever it is."""
        return [path.name for path in self.root.glob("*")]


COPY = "source-4bit"


async def test_a_quantised_copy_is_made_kept_and_remembered(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    node = Making(tmp_path)
    await nursery.start(node.added.run)
    assert (await node.added.add(str(node.source), 4)).name == COPY
    await trio.sleep(1.5)
    [view] = node.added.views()
    assert (view.state, view.progress, view.reason) == ("fetching", 0.5, "quantizing to 4 bits")
    await node.added.completed(COPY)
    assert node.states() == {COPY: "here"}
    assert node.made == [(node.source, 4)]
    assert node.saved == ((COPY,), {COPY: ("source", 4)})
    directory = node.library.find_layers(COPY, "", 0, None)
    assert directory is not None
    assert describe_files(directory).absent == frozenset()
    # To other nodes it is a model like any.
    files = SharedFiles(directory, tmp_path / "digests")
    assert all(sum(count for _, count in file.held) > 1 for file in files.manifest.weights)
    assert files.manifest.fingerprint == describe_files(directory).fingerprint
    assert files.manifest.source == describe_files(node.source).fingerprint
    await node.added.remove(COPY)
    assert (node.left(), node.saved) == ([], ((), {}))


async def test_a_copy_of_weights_that_were_replaced_is_refused(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    node = Making(tmp_path)
    await nursery.start(node.added.run)
    await node.added.add(str(node.source), 4)
    await trio.sleep(3)
    write_random(node.source, layers=1, seed=1)
    await node.added.add(str(node.source), 4)
    await trio.sleep(1)
    [view] = node.added.views()
    assert (view.state, len(node.made)) == ("failed", 1)
    assert "was created from a different version of source" in view.reason


async def test_after_a_restart_a_copy_is_still_made(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    node = Making(tmp_path, COPY, recipes={COPY: ("source", 4)})
    half = node.library.store.staging_directory(COPY)
    write_random(half, layers=1)
    await nursery.start(node.added.run)
    await trio.sleep(3)
    assert node.states() == {COPY: "here"}
    assert len(node.left()) == 1
    parts = node.view, node.models, node.models, node.library, node.inventory
    again = Downloads(*parts, None, partial(set_revision, node.view))  # type: ignore[arg-type]
    await nursery.start(again.run)
    await trio.testing.wait_all_tasks_blocked()
    await trio.sleep(1)
    assert [view.state for view in again.views()] == ["here"]
    assert len(node.made) == 1


@pytest.mark.parametrize(
    ("breaks", "reason", "again_s"),
    [
        (ConversionError("mlx-lm cannot convert it"), "mlx-lm cannot convert it", QUANTIZE_AGAIN_S),
        (OSError(errno.ENOSPC, "No space left"), f"no space left for {COPY}: free some", RETRY_S),
    ],
)
async def test_of_half_a_copy_nothing_stays(
    clock: MockClock,
    tmp_path: Path,
    nursery: trio.Nursery,
    breaks: Exception,
    reason: str,
    again_s: float,
) -> None:
    node = Making(tmp_path)
    node.breaks = breaks
    await nursery.start(node.added.run)
    await node.added.add(str(node.source), 4)
    await trio.sleep(5)
    [view] = node.added.views()
    assert view.state == "failed"
    assert reason in view.reason
    assert node.left() == []
    # It is tried again when it is asked for, and by itself.
    assert (await node.added.add(str(node.source), 4)).state == "fetching"
    await trio.sleep(5)
    assert len(node.made) == 2
    await trio.sleep(again_s - 10)
    assert len(node.made) == 2
    node.breaks = None
    await trio.sleep(10)
    assert (node.states(), len(node.made)) == ({COPY: "here"}, 3)


async def test_removed_while_it_is_made(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    node = Making(tmp_path)
    await nursery.start(node.added.run)
    await node.added.add(str(node.source), 4)
    await trio.sleep(1.5)
    assert len(node.left()) == 1
    assert await code(node.added.remove("source")) == "in_use"
    await node.added.remove(COPY)
    assert (node.left(), node.states()) == ([], {})


async def test_a_copy_that_another_node_has_is_fetched(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    node = Making(tmp_path)
    node.models.on_peers = {COPY}
    await nursery.start(node.added.run)
    await node.added.add(str(node.source), 4)
    await trio.sleep(3)
    assert (node.states(), node.models.fetched, node.made) == ({COPY: "here"}, [COPY], [])
    node.models.refuses = {"source-8bit": "half of it is nowhere"}
    node.models.on_peers = {"source-8bit"}
    await node.added.add(str(node.source), 8)
    await trio.sleep(4)
    assert node.made == [(node.source, 8)]


async def test_what_cannot_be_quantised(clock: MockClock, tmp_path: Path) -> None:
    node = Making(tmp_path)
    config = node.source / "config.json"
    whole = config.read_text()
    quantized = json.loads(whole) | {"quantization": {"bits": 8, "group_size": 64}}
    config.write_text(json.dumps(quantized))
    with pytest.raises(ChoiceError, match="is already quantized to 8 bits: serve it as it is"):
        await node.added.add(str(node.source), 4)
    config.write_text(whole)
    node.view.local_sources[COPY] = str(write_random(tmp_path / "another", layers=1))
    with pytest.raises(ChoiceError, match="this node already has another source-4bit"):
        await node.added.add(str(node.source), 4)
    assert (node.states(), node.saved) == ({}, ((), {}))


@pytest.mark.parametrize(
    ("asked", "bits", "advice"),
    [
        ("Qwen/Qwen3-8B", 4, r"which a does not run.*`pxd pull \S+/Qwen3-8B-GGUF:\S*Q4_"),
        ("qwen3:8b", 8, r"`pxd pull \S+/Qwen3-8B-GGUF:Q8_0`"),
        ("acme/other", 3, "OWNER/REPO-GGUF:Q3_K_M.*llama-quantize"),
        ("acme/other-GGUF:Q8_0", 4, "--quantize does not work on GGUF models"),
        ("/models/other.gguf", 4, "--quantize does not work on GGUF models"),
    ],
)
async def test_without_mlx_a_gguf_file_is_advised(
    tmp_path: Path, asked: str, bits: int, advice: str
) -> None:
    node = Making(tmp_path)
    node.described.update(devices=(Device(executors=("torch",)),))
    with pytest.raises(ChoiceError, match=advice):
        await node.added.add(asked, bits)
    assert not node.states()


async def test_pulling_again_updates_once_the_new_revision_is_here(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    node, (old, new) = Node(tmp_path), (Revision(each, each, each) for each in "ab")
    await nursery.start(node.added.run)
    for latest, notes in ((old, 0), (old, 0), (new, 1)):
        node.models.latest = latest
        assert len((await node.added.add("acme/tiny")).notes) == notes
        assert node.view.model_settings.revision_of("acme/tiny") == old
        await node.added.completed("acme/tiny")
    assert node.view.model_settings.revision_of("acme/tiny") == new
