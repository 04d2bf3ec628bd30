"""Fetches models that this node lacks from members that have them.

1. Ask each member for its manifest: the model's files, and the chunks of weights that it has.
2. Keep the members that agree on one revision. These are the sources.
3. Fetch the small files and the weights' headers into a sparse copy, and write its label file.
4. Let a `ChunkTransfer` fill in the tensors that are needed.

A revision is identified by its `fingerprint` (configuration and weights) and `files_digest` (the
tokenizer, too). As an argument, an empty one matches any revision.

Invariants:
- Writes to a copy hold `lock(name)`, and their threads end before it is released.
- Peers are not trusted: manifests are validated, and bytes match a digest before they are written.

`tests/serving/model_manager/peers/test_fetch_model.py` tests lying sources and interrupted
transfers.
"""

import logging
import shutil
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TypeVar

import trio

from pxd.cluster.records import ModelOnDisk
from pxd.models.describe import ModelFiles, describe_files
from pxd.models.errors import ModelError
from pxd.models.store import model_store
from pxd.models.store.chunks import Chunk, ChunkedFile, hash_bytes
from pxd.models.store.disk_space import reserve_disk, translate_disk_errors
from pxd.models.store.integrity import find_damaged_metadata
from pxd.models.store.manifest import (
    Manifest,
    MetadataFile,
    ModelLabel,
    WeightsFile,
    majority_weights_files,
    read_label,
    select_revision,
)
from pxd.p2p.network import Network, NetworkError
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.inventory import Inventory
from pxd.serving.model_manager.peers.chunk_receiver import ChunkReceiver
from pxd.serving.model_manager.peers.fetch_chunks import ChunkTransfer, Progress
from pxd.serving.model_manager.peers.protocol import GET_MANIFEST, FileRef, ManifestRequest
from pxd.wire import MAX_WEIGHTS_BYTES

log = logging.getLogger("pxd.serving.weights")

MANIFEST_TIMEOUT_S = 30.0

ResultT = TypeVar("ResultT")
BytesProgress = Callable[[int, str], None]
"""Gets about how many bytes have arrived, and what is being done."""


class PeerFetcher:
    """Fetches models from members. Transfers slow down while this node serves requests.

    If members' files differ, the majority wins, then the older file, and then the leader's.
    """

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        store: model_store.ModelStore,
        inventory: Inventory,
    ) -> None:
        self._network = network
        self._cluster = cluster
        self._store = store
        self._inventory = inventory
        self._locks: dict[str, trio.Lock] = {}
        self.receiver = ChunkReceiver(network)

    def holders(self, name: str) -> list[str]:
        """Return the members that have files of a model, the leader first."""
        leader = self._cluster.leader
        peers = [
            peer
            for peer, member in self._cluster.members.items()
            if member.is_live
            and peer != self._network.peer_id
            and member.record.can_send_model(name)
        ]
        return sorted(peers, key=lambda peer: (peer != leader, peer))

    def user_directories(self, name: str) -> dict[str, ModelOnDisk]:
        """Return the other members on which a user keeps a directory of that name, with its
        contents."""
        return {
            peer: model
            for peer in self.holders(name)
            for model in self._cluster.members[peer].record.models
            if model.name == name and model.is_original
        }

    async def fetch_metadata(
        self, name: str, fingerprint: str = "", files_digest: str = ""
    ) -> Path:
        """Return a directory with everything of a model except its weights. Raises `ModelError`."""
        with translate_disk_errors(name):
            async with self.lock(name):
                return await self._fetch_metadata_locked(name, fingerprint, files_digest)

    async def fetch_layers(
        self,
        name: str,
        fingerprint: str,
        start: int,
        end: int | None,
        progress: Progress,
        vision: bool = False,
    ) -> Path:
        """Return a directory with what a stage needs; see `ModelFiles.tensors_for`.

        Fetches only what is missing here. Raises `ModelError`.
        """
        with translate_disk_errors(name):
            async with self.lock(name):
                return await self._fetch_layers_locked(
                    name, fingerprint, start, end, progress, vision
                )

    async def fill_available(
        self, directory: Path, tensors: frozenset[str], progress: BytesProgress
    ) -> None:
        """Fetch those missing chunks of `tensors` that members have now. The caller holds the
        `lock`. Raises `ModelError` and `OSError`."""
        label = await _in_thread_to_completion(_require_label, directory)
        manifests = await self._find_sources(label)
        offered = [file for manifest in manifests.values() for file in manifest.weights]
        files = await _in_thread_to_completion(model_store.open_weights, directory)
        missing = await _in_thread_to_completion(model_store.missing_chunks, files, tensors)
        available = await _in_thread_to_completion(_filter_offered, missing, offered)
        await self._transfer(directory, files, available, progress)

    def announce(self, name: str) -> None:
        """Tell the members that this node's copy of a model has changed."""
        self._inventory.invalidate(name)

    def lock(self, name: str) -> trio.Lock:
        """Return the lock that must be held while writing to a model's copies."""
        return self._locks.setdefault(name, trio.Lock())

    async def _fetch_manifests(self, name: str) -> dict[str, Manifest]:
        """Return what members have of a model, in any revision; the leader first."""
        responses: dict[str, Manifest] = {}

        async def find(peer: str) -> None:
            try:
                request = ManifestRequest(name)
                manifest = await self._network.call(
                    peer, GET_MANIFEST, request, timeout=MANIFEST_TIMEOUT_S
                )
            except NetworkError as error:
                log.info("%s cannot send %s: %s", peer, name, error)
                return
            if problem := manifest.find_problem():
                log.warning("%s cannot send %s: %s", peer, name, problem)
            else:
                responses[peer] = manifest

        holders = self.holders(name)
        async with trio.open_nursery() as nursery:
            for peer in holders:
                nursery.start_soon(find, peer)
        return {peer: responses[peer] for peer in holders if peer in responses}

    async def _fetch_metadata_locked(
        self, name: str, fingerprint: str, files_digest: str = ""
    ) -> Path:
        manifests = await self._fetch_manifests(name)
        while sources := select_revision(manifests, fingerprint, files_digest):
            directory = await self._download_metadata(name, sources)
            if directory is not None:
                self._inventory.invalidate(name)
                return directory
            # These members announced other files than they sent.
            manifests = {
                peer: manifest for peer, manifest in manifests.items() if peer not in sources
            }
        raise ModelError(f"no reachable node has {name}")

    async def _download_metadata(self, name: str, sources: Mapping[str, Manifest]) -> Path | None:
        """Fetch the small files and headers, and return their directory. Return None if they differ
        from what the sources announced."""
        manifest = next(iter(sources.values()))
        directory = self._store.directory_of(name, manifest)
        files: list[MetadataFile | WeightsFile] = [
            *manifest.files,
            *majority_weights_files(sources.values()),
        ]
        await _in_thread_to_completion(model_store.make_directory, directory)
        files = [
            f
            for f in files
            if not await _in_thread_to_completion(model_store.has_header, directory, f)
        ]
        with reserve_disk(name, directory, sum(file.header_size for file in files)):
            for file in files:
                header = await self._fetch_header(name, sources, file)
                await _in_thread_to_completion(model_store.write_header, directory, file, header)
        model_files = await _in_thread_to_completion(describe_files, directory)
        # A fingerprint begins with a digest of the layout, which can be checked without weights.
        if model_files.layout != manifest.fingerprint[: len(model_files.layout)]:
            names = ", ".join(map(self._cluster.name_of, sources))
            log.error("%s: the fetched files are not those that %s announced", name, names)
            await _in_thread_to_completion(shutil.rmtree, directory)
            return None
        label = ModelLabel(name, *manifest.identity, manifest.revision, manifest.source)
        await _in_thread_to_completion(model_store.write_label, directory, label)
        return directory

    async def _fetch_header(
        self, name: str, sources: Mapping[str, Manifest], file: MetadataFile | WeightsFile
    ) -> bytes:
        """Fetch a small file, or the header of weights, from the first source whose data has the
        right digest. Raises `ModelError`."""
        why = "no node has it"
        for peer, manifest in sources.items():
            if all(file.digest != offered.digest for offered in manifest.all_files):
                continue
            ref = FileRef(name, *manifest.identity, file.name)
            data = bytearray()
            try:
                while len(data) < file.header_size:
                    size = min(file.header_size - len(data), MAX_WEIGHTS_BYTES)
                    received, _ = await self.receiver.read(peer, ref, len(data), size)
                    data += received
            except NetworkError as error:
                why = f"{self._cluster.name_of(peer)}: {error}"
                continue
            if hash_bytes(data) == file.digest:
                return bytes(data)
            why = f"what {self._cluster.name_of(peer)} sent is damaged"
            log.error("%s of %s: %s", file.name, name, why)
        raise ModelError(f"{file.name} of {name} cannot be fetched: {why}")

    async def _fetch_layers_locked(
        self,
        name: str,
        fingerprint: str,
        start: int,
        end: int | None,
        progress: Progress,
        vision: bool,
    ) -> Path:
        directory = await _in_thread_to_completion(self._store.find, name, fingerprint)
        model_files = await _in_thread_to_completion(_describe, directory) if directory else None
        if model_files is None or _missing_files(model_files, start, end, vision):
            # No node had the headers of these files when the metadata was fetched.
            progress(0.0, "fetching configuration and tokenizer")
            known = model_files.fingerprint if model_files else fingerprint
            directory = await self._fetch_metadata_locked(name, known)
            model_files = await _in_thread_to_completion(describe_files, directory)
            if lacking := _missing_files(model_files, start, end, vision):
                raise ModelError(f"no reachable node has {min(lacking)} of {name}")
        assert directory is not None
        tensors = model_files.tensors_for(start, end, vision=vision)
        await self._fill(directory, tensors, progress)
        self._inventory.invalidate(name)
        progress(1.0)
        return directory

    async def _fill(self, directory: Path, tensors: frozenset[str], progress: Progress) -> None:
        files = await _in_thread_to_completion(model_store.open_weights, directory)
        missing = await _in_thread_to_completion(model_store.missing_chunks, files, tensors)
        total = await _in_thread_to_completion(model_store.tensor_bytes, directory, tensors)
        present = total - sum(missing.values())

        def report(received: int, step: str) -> None:
            progress((present + received) / total, step)

        await self._transfer(directory, files, missing, report)

    async def _transfer(
        self,
        directory: Path,
        files: list[ChunkedFile],
        wanted: dict[Chunk, int],
        progress: BytesProgress,
    ) -> None:
        """Fetch the `wanted` chunks, which are given with their sizes."""
        if not wanted:
            return
        label = await _in_thread_to_completion(_require_label, directory)
        size = sum(wanted.values())
        log.info("fetching %.1f MiB of %s from other nodes", size / (1 << 20), label.name)

        def report(num_missing: int, step: str) -> None:
            done = 1 - num_missing / len(wanted)
            report_written(done)  # bound by the `with` below
            progress(round(done * size), step)

        find = partial(self._find_sources, label)
        transfer = ChunkTransfer(
            self._network, self._cluster, self.receiver, label, files, find, report
        )
        with reserve_disk(label.name, directory, size) as report_written:
            await transfer.fetch(list(wanted))
        log.info(
            "fetched %d bytes of %s; %d transferred", size, label.name, transfer.bytes_received
        )

    async def _find_sources(self, label: ModelLabel) -> dict[str, Manifest]:
        manifests = await self._fetch_manifests(label.name)
        return select_revision(manifests, label.fingerprint, label.files_digest)


def _require_label(directory: Path) -> ModelLabel:
    if label := read_label(directory):
        return label
    raise ModelError(f"{directory} is being deleted")


def _missing_files(model_files: ModelFiles, start: int, end: int | None, vision: bool) -> set[str]:
    """Return the files that the stage needs and of which not even the header is here."""
    tensors = model_files.tensors_for(start, end, vision=vision)
    return {model_files.shards[tensor] for tensor in tensors} & {*model_files.missing}


def _filter_offered(chunks: dict[Chunk, int], offered: list[WeightsFile]) -> dict[Chunk, int]:
    """Return those of `chunks` that any of the `offered` files has."""
    return {
        chunk: size
        for chunk, size in chunks.items()
        if any(file.name == chunk.file and file.has_chunk(chunk.number) for file in offered)
    }


def _describe(directory: Path) -> ModelFiles | None:
    """Describe a copy, or return None if its files cannot be used. Its valid chunks stay."""
    if find_damaged_metadata(directory):
        return None
    try:
        return describe_files(directory)
    except ModelError as error:
        log.warning("downloading damaged model files again: %s", error)
        return None


async def _in_thread_to_completion(call: Callable[..., ResultT], *arguments: object) -> ResultT:
    # Wait for the thread even if cancelled, or it would go on writing after the lock is released.
    return await trio.to_thread.run_sync(call, *arguments)
