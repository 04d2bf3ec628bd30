"""Nodes that share models, in one trio loop: the real services and files, an in-memory network."""

import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import trio
from msgspec.structs import replace

from pxd.cluster.records import ModelOnDisk, NodeRecord
from pxd.models.store.library import ModelLibrary
from pxd.serving.model_manager.peers.fetch_model import PeerFetcher
from pxd.serving.model_manager.peers.serve_files import FileServer
from pxd.wire import Buffer, Frame, Weights
from tests.memory_network import MemoryHub, MemoryNetwork
from tests.serving.views import Described, Member, view

MODEL = "/models/tiny"


class _Announcing:
    """In place of `Inventory`: a node that gets files says so at once."""

    def __init__(self, announce: Callable[[], None]) -> None:
        self.invalidate = lambda *_: announce()


class Peer:
    """One node. `received` counts bytes by sender; `meanwhile` is called with how many bytes have
    come before each further frame."""

    def __init__(self, cluster: "Members", name: str, root: Path) -> None:
        self.network = cluster.hub.network(name)
        self.described = Described(name, cluster.members)
        self.described.leader = next(iter(cluster.members))
        seen = view(name, gossip=self.described)
        self.cluster = seen
        self.local_sources = seen.local_sources
        self.library = ModelLibrary(root / f"cache-{name}", seen.sources_of)
        held = _Announcing(lambda: cluster.announce(name))
        self.files = PeerFetcher(self.network, seen, self.library.store, held)  # type: ignore[arg-type]
        self.source = FileServer(self.network, seen, self.library)
        self.network.on_frame(self.on_frame)
        self.received: dict[str, int] = {}
        self.meanwhile: Callable[[int], None] = lambda _: None

    async def on_frame(self, peer: str, frame: Frame, body: Buffer) -> None:
        assert isinstance(frame, Weights)
        self.meanwhile(sum(self.received.values()))
        if self.files.receiver.expects(peer, frame):
            self.received[peer] = self.received.get(peer, 0) + frame.size
        self.files.receiver.on_frame(peer, frame, body)

    async def fetch(self, start: int, end: int, seen: list[float] | None = None) -> Path:
        def progress(done: float, words: str = "") -> None:
            if seen is not None:
                seen.append(done)

        return await self.files.fetch_layers(MODEL, "", start, end, progress)


class Members:
    def __init__(self, root: Path, *names: str) -> None:
        self.hub = MemoryHub()
        self.members = {name: Member(NodeRecord(id=name, name=name, started=1.0)) for name in names}
        self.nodes = {name: Peer(self, name, root) for name in names}

    def add(self, name: str) -> MemoryNetwork:
        """A node that says that it has the model, and of which the caller is the rest."""
        self.members[name] = Member(NodeRecord(id=name, name=name, started=1.0))
        self.announce(name)
        return self.hub.network(name)

    def announce(self, name: str, model: str = MODEL) -> None:
        member = self.members[name]
        member.record = replace(member.record, models=(ModelOnDisk(model, "mark"),))

    def give(self, name: str, directory: Path) -> None:
        """`directory` is the model at this node, and nowhere else."""
        self.nodes[name].local_sources[MODEL] = str(directory)
        self.announce(name)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[trio.Nursery]:
        async with trio.open_nursery() as nursery:
            for node in self.nodes.values():
                await nursery.start(node.network.run)
            yield nursery
            nursery.cancel_scope.cancel()
