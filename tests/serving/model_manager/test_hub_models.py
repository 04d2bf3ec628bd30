"""GGUF models from the hub: real services and files, with a stand-in for the hub."""

import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import trio

from pxd.cluster.membership.member_list import Member
from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.records import HubDownload, ModelOnDisk, NodeRecord, StageReport
from pxd.executors.protocol import ModelRefused
from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.gguf import hub_repository
from pxd.models.gguf.directory import weight_files
from pxd.models.store.disk_usage import used_bytes
from pxd.serving.model_manager import hub_models, hub_transfer
from pxd.serving.model_manager.downloads import Downloads
from pxd.serving.model_manager.inventory import Inventory
from pxd.serving.model_manager.merge_runner import MergeRunner
from pxd.serving.model_manager.source import ModelSource
from tests.executors.llama_cpp.tiny import tiny_gguf
from tests.models.fake_hub import Hub, local_hub
from tests.models.files import flip
from tests.models.gguf_files import directory_of, split_gguf
from tests.serving.model_manager.peers.members import Members, Peer
from tests.serving.views import set_revision

pytestmark = pytest.mark.usefixtures("hub_cache")

NAME = "acme/tiny-GGUF:Q4_K_M"
LAYERS = 6


@pytest.fixture
def parts(tmp_path: Path) -> list[Path]:
    repository = tmp_path / "repository"
    file = tiny_gguf("qwen3", LAYERS, repository).rename(repository / "tiny-Q4_K_M.gguf")
    split_gguf(file, 3)
    return sorted(repository.glob("*.gguf"))


@pytest.fixture
def hub(parts: list[Path], monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    monkeypatch.setattr(hub_repository, "MIN_READ_BYTES", 2048)
    monkeypatch.setattr(hub_transfer, "BACKOFF_S", (0.0,))
    with local_hub({"acme/tiny-GGUF": parts[0].parent}, monkeypatch) as server:
        yield server


class Node:
    """The model services of a peer. A second instance for the same peer is a restart."""

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.refusal = ""
        cluster = peer.cluster
        merge_runner = MergeRunner(cluster)
        self.models = ModelSource(cluster, peer.library, peer.files, merge_runner, self.check)
        self.inventory = Inventory(cluster, peer.library)
        self.downloads = Downloads(
            cluster,
            self.models,
            self,  # type: ignore[arg-type]
            peer.library,
            self.inventory,
            partial(set_revision, cluster),
        )

    async def check(self, *_: object) -> None:
        if self.refusal:
            raise ModelRefused(self.refusal)

    async def fetch(self, start: int = 0, end: int | None = None) -> Path:
        return await self.models.fetch_verified(NAME, "", start, end, lambda _, __="": None)

    async def finish_pull(self) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(self.downloads.run)
            await self.downloads.wait_until_complete(NAME)
            nursery.cancel_scope.cancel()


@pytest.fixture
def node(tmp_path: Path, hub: Hub) -> Node:
    return Node(Members(tmp_path, "anna").nodes["anna"])


def contents(files: list[Path]) -> bytes:
    return b"".join(file.read_bytes() for file in files)


async def test_nodes_download_only_the_layers_that_no_peer_has(
    tmp_path: Path, hub: Hub, parts: list[Path]
) -> None:
    members = Members(tmp_path, "anna", "ben")
    anna, ben = map(Node, members.nodes.values())
    async with members.running():
        middle = describe_files(await anna.fetch(2, 4))
        assert middle.present_layer_ranges() == ((2, 4),)
        members.announce("anna", NAME)
        assert contents(weight_files(await ben.fetch())) == contents(parts)
    assert hub.sent < 1.05 * len(contents(parts))
    assert middle.fingerprint == describe_files(directory_of(parts[0], tmp_path)).fingerprint


async def test_a_download_resumes_after_an_outage(node: Node, hub: Hub, parts: list[Path]) -> None:
    hub.fails_after = len(contents(parts)) // 3
    retries = []

    def progress(done: float, step: str = "") -> None:
        if step.startswith("retrying"):
            retries.append(done)
        if len(retries) == 3:
            hub.fails_after = None

    copy = await node.models.fetch_verified(NAME, "", 0, None, progress)
    assert retries[-1] > 0.2
    assert contents(weight_files(copy)) == contents(parts)
    assert hub.sent < 1.1 * len(contents(parts))


async def test_a_download_waits_a_while_for_a_restarting_node(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    record = NodeRecord(
        id="ben",
        name="ben",
        models=(ModelOnDisk(NAME, layers=LAYERS, layer_ranges=((0, 2),)),),
        downloads=(HubDownload(NAME, "acme/tiny-GGUF", 1, 2, 1),),
    )
    members = {"ben": Member(record, "dead", trio.current_time(), 0)}
    monkeypatch.setattr(type(node.peer.cluster), "members", members)
    await node.fetch(2, 4)
    steps = []

    def progress(_done: float, step: str = "") -> None:
        steps.append(step)
        monkeypatch.setattr(hub_models, "RESTART_GRACE_S", 0.0)

    await node.models.fetch_verified(NAME, "", 0, 2, progress)
    assert "ben has some of these layers" in steps[0]


async def test_a_mirror_may_ignore_ranges(node: Node, hub: Hub, parts: list[Path]) -> None:
    hub.supports_ranges = False
    await node.fetch(2, 4)
    assert contents(weight_files(await node.fetch())) == contents(parts)


async def test_a_whole_file_is_compared_with_its_published_digest(
    node: Node, parts: list[Path]
) -> None:
    await node.models.choose(NAME)
    last_byte = parts[-1].stat().st_size - 1
    flip(parts[-1], last_byte)
    with pytest.raises(ModelError, match="keeps getting corrupted"):
        await node.fetch()
    flip(parts[-1], last_byte)
    assert contents(weight_files(await node.fetch())) == contents(parts)


async def test_layers_of_two_uploads_are_not_mixed(node: Node, hub: Hub, parts: list[Path]) -> None:
    await node.fetch(0, 1)
    flip(parts[-1], parts[-1].stat().st_size - 1)
    hub.commit = "b" * 40
    with pytest.raises(ModelError, match="no longer has this revision"):
        await node.fetch(5, 6)


async def test_a_model_is_refused_by_its_header(
    node: Node, hub: Hub, parts: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    size = len(contents(parts))
    usage = shutil.disk_usage("/")._replace(free=size // 2)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with pytest.raises(ChoiceError, match=r"no space left.*pxd pin"):
        await node.downloads.add(NAME)
    node.refusal = "unknown architecture"
    with pytest.raises(ChoiceError, match=node.refusal):
        await node.downloads.add(NAME)
    assert hub.sent < size / 5
    assert not any(node.peer.library.store.root.iterdir())


async def test_an_update_survives_a_restart_and_replaces_only_the_changed_part(
    node: Node, hub: Hub, parts: list[Path]
) -> None:
    await node.downloads.add(NAME)
    await node.finish_pull()
    flip(parts[-1], parts[-1].stat().st_size - 1)
    hub.commit = "b" * 40
    await node.downloads.add(NAME)
    hub.sent = 0
    await Node(node.peer).finish_pull()
    [copy] = node.peer.library.store.directories(NAME)
    assert contents(weight_files(copy)) == contents(parts)
    assert hub.sent < parts[-1].stat().st_size


async def test_layers_of_an_earlier_plan_make_room(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = weight_files(await node.fetch(0, 4))
    before = used_bytes(files)
    monkeypatch.setattr(hub_models, "free_bytes", lambda _: (0,))
    stage = StageReport(model=NAME, pipeline="p", start=3, end=5, state="loading")
    node.peer.cluster.update(stages=(stage,))
    assert describe_files(await node.fetch(3, 5)).present_layer_ranges() == ((3, 5),)
    assert used_bytes(files) < before
