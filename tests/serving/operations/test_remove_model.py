"""Removing a model from nodes that have real directories, and call each other directly."""

from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.plans import Epoch, ModelPlan, Plan
from pxd.cluster.records import FormerMember, ModelChoice, ModelDemand, StageReport
from pxd.executors.kv_cache.offload_files import SlotFiles
from pxd.models.store.library import ModelLibrary
from pxd.p2p.network import NetworkError
from pxd.serving.model_manager.downloads import Downloads
from pxd.serving.model_manager.inventory import RESCAN_S, Inventory
from pxd.serving.model_manager.stored import stored_models
from pxd.serving.operations.remove_model import (
    CHECK,
    DELETE,
    UNLOAD_TIMEOUT_S,
    ModelRemover,
    Removal,
)
from pxd.serving.operations.served_models import ServedModels
from pxd.views.stored import describe_removal
from tests.models.files import du, flip, keep_part, write_model
from tests.serving.views import Described, set_revision, view

pytestmark = pytest.mark.usefixtures("hub_cache")


class Nodes:
    """anna has the user's directory of `tiny`, which was stopped. The others have fetched it."""

    def __init__(self, root: Path, nursery: trio.Nursery) -> None:
        self.root, self.own = root, write_model(root / "tiny")
        self.members: dict[str, Any] = {}
        self.handlers: dict[tuple[str, str], Any] = {}
        self.views, self.gossips, self.removers = {}, {}, {}
        for name in ("anna", "ben", "carl"):
            self.gossips[name] = Described(name, self.members, self.told)
            cluster = self.views[name] = view(name, gossip=self.gossips[name])
            library = ModelLibrary(root / name, cluster.sources_of)
            inventory = Inventory(cluster, library)
            downloads = Downloads(cluster, None, None, library, inventory, None)  # type: ignore[arg-type]
            choices = ServedModels(cluster, None, None, None)  # type: ignore[arg-type]
            self.serving = name
            self.removers[name] = ModelRemover(
                self,
                cluster,
                downloads,
                choices,
                self.unload,
                self.set_revision,
                root / name / "kv",
            )  # type: ignore[arg-type]
            nursery.start_soon(inventory.run)
            nursery.start_soon(self.removers[name].run)
        self.views["anna"].local_sources["tiny"] = str(self.own)
        self.fetch("ben", "carl")

    async def set_revision(self, *change: Any) -> None:
        """Nodes that are offline hear of it when they return."""
        await set_revision(self.views["anna"], *change)

    async def unload(self, name: str) -> None:
        self.views["anna"].update(demands=(ModelDemand(name, 0, keep_alive=0),))

    def fetch(self, *names: str) -> None:
        for name in names:
            keep_part("tiny", self.own, self.root / name, frozenset())

    def files(self, name: str) -> list[Path]:
        return [path for path in (self.root / name).rglob("*") if path.is_file()]

    def told(self) -> None:
        for cluster in self.views.values():
            cluster.changed.notify()

    def serve(self, method: Any, handler: Any) -> None:
        self.handlers[self.serving, method.name] = handler

    async def call(self, peer: str, method: Any, request: Any, *, timeout: float) -> Any:
        if not self.members[peer].is_live:
            raise NetworkError("it is gone")
        return await self.handlers[peer, method.name]("anna", request)

    async def become(self, name: str, state: str) -> None:
        self.members[name].state = state
        if state == "alive":
            self.views[name].model_settings = self.views["anna"].model_settings
        self.told()
        await trio.sleep(2 * RESCAN_S)


async def test_all_nodes_delete_their_copies_once_even_those_that_were_offline(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    nodes = Nodes(tmp_path, nursery)
    await nodes.become("carl", "dead")
    size, before = du(*nodes.files("ben")), sorted(nodes.own.iterdir())
    for name in ("ben", "carl"):
        SlotFiles(tmp_path / name / "kv", "tiny", "key", 1, 1 << 20).write(0, bytes(32), b"K")
    removed = await nodes.removers["anna"].remove("TINY:latest")
    assert [(each.name, each.freed) for each in removed.copies] == [
        ("anna", 0),
        ("ben", size + 4096),
    ]
    assert describe_removal(removed)[2:] == [
        f"On anna, {nodes.own} was kept: pxd did not put it there.",
        "carl is offline and will delete its copy when it returns.",
    ]
    assert (nodes.files("ben"), sorted(nodes.own.iterdir())) == ([], before)
    assert nodes.files("carl")

    await nodes.become("anna", "dead")
    await nodes.become("carl", "alive")
    assert nodes.files("carl") == []
    listed = stored_models(each.record for each in nodes.members.values())
    assert [each.name for each in listed] == ["demo"]

    nodes.fetch("carl")
    await nodes.become("carl", "alive")
    assert nodes.files("carl"), "it was pulled again after that removal"


async def test_a_machine_that_was_away_for_long_does_not_bring_the_model_back(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    nodes = Nodes(tmp_path, nursery)
    await nodes.become("carl", "dead")
    nodes.views["anna"].update(former_members=(FormerMember("carl", 0, "dead", 0.0, "carl"),))
    nodes.gossips["anna"].members = {name: nodes.members[name] for name in ("anna", "ben")}
    assert (await nodes.removers["anna"].remove("tiny")).offline == ["carl"]
    flip((other := write_model(tmp_path / "other")) / "model.safetensors", 1200)
    keep_part("tiny", other, tmp_path / "ben", frozenset())
    await trio.sleep(2 * RESCAN_S)
    nodes.gossips["anna"].members = nodes.members
    await nodes.become("carl", "alive")
    assert nodes.files("carl") == [], "another model has got that name"
    assert nodes.files("ben")


async def test_nothing_is_deleted_while_the_model_is_in_use(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    nodes = Nodes(tmp_path, nursery)
    remove, carl = nodes.removers["ben"].remove, nodes.views["carl"]
    await trio.sleep(RESCAN_S + 1)
    with pytest.raises(ChoiceError, match="'tinny'; closest match: tiny"):
        await remove("tinny")
    carl.update(choice=ModelChoice(1, "carl", ("tiny",)))
    with pytest.raises(ChoiceError, match="`pxd stop tiny` first"):
        await remove("tiny")
    stage = StageReport(model="tiny", pipeline="p", start=0, end=1, state="ready")
    carl.update(choice=ModelChoice(2, "carl", ()), stages=(stage,))
    with pytest.raises(ChoiceError, match="still in use"):
        await remove("tiny")
    nursery.start_soon(remove, "tiny")
    await trio.sleep(UNLOAD_TIMEOUT_S / 2)
    assert nodes.files("ben")
    carl.update(stages=())
    await trio.sleep(RESCAN_S)
    assert nodes.files("ben") == nodes.files("carl") == []


async def test_a_request_in_between_does_not_keep_the_model_loaded(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    nodes = Nodes(tmp_path, nursery)
    anna = nodes.views["anna"]
    anna.plan = Plan(Epoch(1, "anna", 1), (ModelPlan(name="tiny", on_demand=True),))
    anna.update(demands=(ModelDemand("tiny", 1, running=True, keep_alive=300),))
    await trio.sleep(RESCAN_S + 1)
    nursery.start_soon(nodes.removers["anna"].remove, "tiny")
    await trio.sleep(1)
    anna.update(demands=(ModelDemand("tiny", 2, keep_alive=300),))
    await trio.sleep(1)
    assert anna.model_uses()["tiny"].keep_alive == 0
    anna.plan = None
    nodes.told()
    await trio.sleep(RESCAN_S)
    assert nodes.files("ben") == []


async def test_a_peer_cannot_have_other_paths_deleted(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    nodes = Nodes(tmp_path, nursery)
    (gguf := tmp_path / "models--a--b/snapshots/c/m.gguf").parent.mkdir(parents=True)
    gguf.write_text("another program's")
    before = sorted(tmp_path.rglob("*"))
    for path in (str(nodes.own), str(tmp_path), "..", "../tiny", "a/b", "a/../..", str(gguf), ""):
        nodes.views["ben"].update(choice=ModelChoice(1, "carl", (), sources=(("x", path),)))
        for name in (path, "x"):
            await nodes.call("ben", DELETE, Removal(name), timeout=1)
    assert sorted(tmp_path.rglob("*")) == before


async def test_a_node_that_dies_after_the_check_deletes_its_copy_when_it_returns(
    clock: MockClock, tmp_path: Path, nursery: trio.Nursery
) -> None:
    nodes = Nodes(tmp_path, nursery)
    check = nodes.handlers["carl", CHECK.name]

    async def agree_and_die(peer: str, removal: Removal) -> Any:
        nodes.members["carl"].state = "dead"
        return await check(peer, removal)

    nodes.handlers["carl", CHECK.name] = agree_and_die
    await trio.sleep(RESCAN_S + 1)
    removed = await nodes.removers["anna"].remove("tiny")
    assert removed.offline == ["carl"]
    assert [copy.name for copy in removed.copies] == ["anna", "ben"]
    await nodes.become("carl", "alive")
    assert nodes.files("carl") == []
