"""Fills this node's copy of a GGUF model: from members that have the chunks, else from the hub.

The copy is a set of sparse files, and a chunk is up to 256 KiB of one tensor. Work proceeds in
turns, each under the model's write lock: take what other nodes have, then download from the hub for
about `TURN_S`. Every turn reads from the disk what is still missing, so a failed turn is simply
repeated.
"""

import logging
from collections.abc import Callable
from pathlib import Path

import trio

from pxd.models.describe import describe_files
from pxd.models.errors import DiskFull, HubUnavailable, ModelError
from pxd.models.gguf.hub_copy import download_chunks
from pxd.models.gguf.origin import read_origin
from pxd.models.hub.hub_reader import HubReader
from pxd.models.hub.running_downloads import RunningDownload, track_download
from pxd.models.store.disk_space import check_disk, reserve_disk, translate_disk_errors
from pxd.models.store.model_store import missing_bytes, missing_chunks, open_weights, tensor_bytes
from pxd.serving.model_manager.peers.fetch_chunks import Progress
from pxd.serving.model_manager.peers.fetch_model import PeerFetcher
from pxd.serving.model_manager.threads import in_thread

log = logging.getLogger("pxd.serving.weights")

TURN_S = 20.0
"""After this time, members are asked again, and another download of the model gets its turn."""
BACKOFF_S = (1.0, 2.0, 5.0, 10.0, 20.0)


class HubTransfer:
    """One download into `directory`, the copy of the model `name`. `source` is OWNER/REPO:TAG."""

    def __init__(
        self,
        peers: PeerFetcher,
        name: str,
        source: str,
        directory: Path,
        progress: Progress,
        find_restarting_peer: Callable[[], str | None],
    ) -> None:
        """While `find_restarting_peer` names a node, nothing is downloaded from the hub."""
        self._find_restarting_peer = find_restarting_peer
        self._peers = peers
        self._name = name
        self._source = source
        self._directory = directory
        self._progress = progress
        self._num_failures = 0

    async def fetch(self, start: int, end: int | None, *, vision: bool, use_peers: bool) -> None:
        """Fetch what layers [start, end) lack. This outlasts any outage of the hub, so the caller
        cancels it when the layers are no longer needed. Raises `ModelError`."""
        directory = self._directory
        model_files = await in_thread(describe_files, directory)
        tensors = model_files.tensors_for(start, end, vision=vision)
        # Tied embeddings come last, because the first stage has probably downloaded them by then.
        shared = model_files.input_tensors if start > 0 else frozenset()
        with translate_disk_errors(self._name):
            total = await in_thread(tensor_bytes, directory, tensors)
            present = total - await in_thread(missing_bytes, directory, tensors)
            with track_download(self._source, total, present, self._name) as download:
                for batch in (tensors - shared, tensors):
                    while await in_thread(missing_bytes, directory, batch):
                        try:
                            await self._take_turn(download, tensors, batch, use_peers=use_peers)
                        except HubUnavailable as error:
                            await self._back_off(download, error)
        self._peers.announce(self._name)
        self._progress(1.0)

    async def _take_turn(
        self,
        download: RunningDownload,
        tensors: frozenset[str],
        batch: frozenset[str],
        *,
        use_peers: bool,
    ) -> None:
        """Fetch some of `batch`, which is a part of `tensors`."""
        async with self._peers.lock(self._name):
            bytes_left = await in_thread(missing_bytes, self._directory, tensors)
            download.advance(download.total - bytes_left)
            check_disk(self._name, self._directory, bytes_left)
            if use_peers and self._peers.holders(self._name):
                await self._fetch_from_peers(download, batch)
                bytes_left = await in_thread(missing_bytes, self._directory, tensors)
                download.advance(download.total - bytes_left)
            if bytes_left and (node := self._find_restarting_peer()):
                # The hub is fine, but this error makes `fetch` back off and try again.
                raise HubUnavailable(f"{node} has some of these layers, and may be restarting")
            await self._fetch_from_hub(download, batch, bytes_left)

    async def _fetch_from_hub(
        self, download: RunningDownload, batch: frozenset[str], bytes_left: int
    ) -> None:
        with reserve_disk(self._name, self._directory, bytes_left) as report_written:

            def record_progress(size: int) -> None:
                self._num_failures = 0
                self._advance(download, download.done + size, "downloading from Hugging Face")
                report_written(1 - (download.total - download.done) / bytes_left)

            token = trio.lowlevel.current_trio_token()

            def on_received(size: int) -> None:
                """Pass progress from the download thread to trio, and end the thread if
                cancelled."""
                trio.from_thread.check_cancelled()
                trio.from_thread.run_sync(record_progress, size, trio_token=token)

            await in_thread(self._download_next_file, batch, on_received)

    async def _fetch_from_peers(self, download: RunningDownload, batch: frozenset[str]) -> None:
        before = download.done

        def report(received: int, step: str) -> None:
            download.done = before + received
            self._progress(download.done / download.total, step)

        try:
            await self._peers.fill_available(self._directory, batch, report)
        except DiskFull:
            raise
        except ModelError as error:
            log.warning("using Hugging Face instead of other nodes: %s", error)

    def _download_next_file(
        self, batch: frozenset[str], on_received: Callable[[int], None]
    ) -> None:
        """Download into the first file that lacks chunks. Blocks."""
        origin = read_origin(self._directory)
        for file in open_weights(self._directory):
            if numbers := [chunk.number for chunk in missing_chunks([file], batch)]:
                if file.path.name not in origin:
                    raise ModelError(f"{self._directory} is damaged; `pxd rm {self._name}`")
                reader = HubReader(self._source.partition(":")[0], origin[file.path.name])
                download_chunks(reader, file, numbers, on_received, TURN_S)
                return

    def _advance(self, download: RunningDownload, done: int, step: str) -> None:
        download.advance(done)
        self._progress(done / download.total, step)

    async def _back_off(self, download: RunningDownload, error: HubUnavailable) -> None:
        if not self._num_failures:
            log.warning("the download of %s will resume by itself: %s", self._name, error)
        self._advance(download, download.done, f"retrying: {error}")
        await trio.sleep(BACKOFF_S[min(self._num_failures, len(BACKOFF_S) - 1)])
        self._num_failures += 1
