"""Verifies the weights on this node's disk periodically. A disk can corrupt a file silently, and
loading trusts files that look unchanged."""

import logging
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from pxd.cluster.records import ModelOnDisk
from pxd.models.errors import ChecksumError, ModelError
from pxd.models.store.integrity import scrub_weights
from pxd.models.store.library import ModelLibrary
from pxd.models.store.stamps import DAY_S
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.peers.fetch_chunks import ignore_progress
from pxd.serving.model_manager.source import ModelSource
from pxd.serving.model_manager.threads import in_thread

log = logging.getLogger("pxd.serving.models")

SCRUB_AFTER_S = 7 * DAY_S
POLL_S = 1800.0
CPU_SHARE = 0.0025
"""Of one core; enough for some 200 GB a day."""
BUSY_PAUSE_S = 60.0


class Scrubber:
    """Reports and repairs damaged weights. `on_damage` gets the model's name before the repair."""

    def __init__(
        self,
        cluster: Cluster,
        library: ModelLibrary,
        models: ModelSource,
        on_damage: Callable[[str], Awaitable[None]],
    ) -> None:
        self._cluster = cluster
        self._library = library
        self._models = models
        self._on_damage = on_damage

    async def run(self) -> None:
        """Scrub the models on disk, one at a time, until cancelled."""
        while True:
            await trio.sleep(POLL_S)
            for model in self._cluster.record.models:
                if not model.layer_ranges:  # the ranges of layers that are on this disk
                    continue
                try:
                    await self._scrub(model)
                except ChecksumError as error:
                    self._cluster.faults.add(model.name, "model-file", str(error))
                    await self._on_damage(model.name)
                except ModelError as error:
                    log.warning("%s could not be verified or repaired: %s", model.name, error)

    async def _scrub(self, model: ModelOnDisk) -> None:
        await self._pause(model, 0.0)
        name = model.name
        library = self._library
        revision = self._models.revision(name)
        if (directory := await in_thread(library.find_preferring, name, revision)) is None:
            return

        # Cancellation ends the thread at its next pause.
        if damaged := await trio.to_thread.run_sync(self._verify_slowly, model, directory):
            library.report_damage(name, damaged)
            await self._on_damage(name)
            for start, end in model.layer_ranges:
                # None asks for the whole model, with its vision encoder. The empty fingerprint
                # means the cluster's revision.
                last = None if (start, end) == (0, model.layers) else end
                await self._models.fetch_verified(name, "", start, last, ignore_progress)

    def _verify_slowly(self, model: ModelOnDisk, directory: Path) -> str:
        """Verify the weights with `CPU_SHARE` of a core, and name any damage. Runs in a thread."""
        last_cpu_time = time.thread_time()

        def throttle(_fraction: float) -> None:
            nonlocal last_cpu_time
            cpu_time = time.thread_time()
            pause_s = (cpu_time - last_cpu_time) / CPU_SHARE
            last_cpu_time = cpu_time
            trio.from_thread.run(self._pause, model, pause_s)

        since = self._cluster.now() - SCRUB_AFTER_S
        return scrub_weights(directory, self._library.digests_dir, since, throttle)

    async def _pause(self, model: ModelOnDisk, seconds: float) -> None:
        """Sleep, then wait until no request runs and no stage loads. Raises `ModelError` if the
        model has been removed."""
        await trio.sleep(seconds)
        cluster = self._cluster
        while cluster.is_busy or any(stage.state == "loading" for stage in cluster.record.stages):
            await trio.sleep(BUSY_PAUSE_S)
        # An open file would keep its space on the disk.
        if not cluster.record.can_send_model(model.name):
            raise ModelError("it is no longer here")
