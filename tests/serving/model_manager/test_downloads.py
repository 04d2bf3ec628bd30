"""Models that people want to have on a node, in virtual time."""

from functools import partial
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_names import shortest_unique_name
from pxd.cluster.model_spec import Revision
from pxd.cluster.records import StageReport
from pxd.identity import NodeState
from pxd.models.errors import ModelError
from pxd.models.store.library import ModelLibrary
from pxd.serving.model_manager.downloads import MAX_ADDED, RETRY_S, Downloads
from pxd.serving.model_manager.inventory import Inventory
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

    async def locate(self, asked: str, **_: object) -> str:
        return asked

    async def choose(self, name: str, *, update: bool) -> Revision:
        if name == "nonsense":
            raise ModelError("there is no model 'nonsense'")
        return self.latest

    async def check(self, name: str, revision: Revision) -> None:
        pass

    async def fetch_layers(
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

    fetch_verified = fetch_layers

    def holders(self, name: str) -> list[str]:
        return ["ben"] if name in self.on_peers else []


class Node:
    def __init__(self, root: Path, *names: str) -> None:
        self.models = Models()
        added = {shortest_unique_name(source): source for source in names}
        sources = {name: source for name, source in added.items() if name != source}
        state = NodeState(added=tuple(added), local_sources=sources)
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
            partial(set_revision, self.view),
        )

    @property
    def saved(self) -> tuple[str, ...]:
        return self.disk.state.added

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
    assert node.saved == ("acme/other", "before")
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
    assert (node.states(), node.models.fetched, node.saved) == ({}, [], ())


async def test_no_more_than_a_record_can_hold(clock: MockClock, tmp_path: Path) -> None:
    node = Node(tmp_path, *(f"acme/{number}" for number in range(MAX_ADDED)))
    assert await code(node.added.add("acme/other")) == "full"


async def test_pulling_again_updates_once_the_new_revision_is_here(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    node, (old, new) = Node(tmp_path), (Revision(each, each, each) for each in "ab")
    await nursery.start(node.added.run)
    for latest, notes in ((old, 0), (old, 0), (new, 1)):
        node.models.latest = latest
        assert len((await node.added.add("acme/tiny")).notes) == notes
        assert node.view.model_settings.revision_of("acme/tiny") == old
        await node.added.wait_until_complete("acme/tiny")
    assert node.view.model_settings.revision_of("acme/tiny") == new
