"""Fetches in advance the layers that this node would take over if another node failed.

The plan names them in `ModelPlan.standby`. They are only stored on disk, not loaded.
"""

import logging
import math
from typing import NamedTuple

import trio

from pxd.cluster.model_status import model_status
from pxd.models.errors import ChecksumError, ModelError
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.peers.fetch_chunks import ignore_progress
from pxd.serving.model_manager.source import ModelSource
from pxd.units import format_layer_range

log = logging.getLogger("pxd.serving.models")

RETRY_S = 60.0


class _Layers(NamedTuple):
    model: str
    fingerprint: str
    start: int
    end: int


async def prefetch_standby_layers(cluster: Cluster, models: ModelSource) -> None:
    """Follow the plans until cancelled. A fetch ends when the plan no longer asks for it."""
    fetches: dict[_Layers, trio.CancelScope] = {}
    async with trio.open_nursery() as nursery:
        while True:
            changed = cluster.changed.event
            wanted = _planned_standby_layers(cluster)
            for layers in fetches.keys() - wanted:
                fetches.pop(layers).cancel()
            for layers in wanted - fetches.keys():
                fetches[layers] = trio.CancelScope()
                nursery.start_soon(_fetch, models, layers, fetches[layers])
            await changed.wait()


def _planned_standby_layers(cluster: Cluster) -> set[_Layers]:
    return {
        _Layers(model.name, model.spec.fingerprint, standby.start, standby.end)
        for model in (cluster.plan.models if cluster.plan else ())
        for standby in model.standby
        # Until the model serves, its stages need the network and the disks.
        if standby.node == cluster.me and model_status(model, cluster.members).ready_pipeline_ids
    }


async def _fetch(models: ModelSource, layers: _Layers, scope: trio.CancelScope) -> None:
    what = f"{layers.model} {format_layer_range(layers.start, layers.end)}"
    with scope:
        while True:
            try:
                await models.fetch_verified(
                    layers.model,
                    layers.fingerprint,
                    layers.start,
                    layers.end,
                    ignore_progress,
                )
            except (ModelError, OSError) as error:
                log.warning("cannot fetch %s to stand by: %s", what, error)
                # Files that keep getting corrupted would be downloaded again and again.
                await trio.sleep(math.inf if isinstance(error, ChecksumError) else RETRY_S)
            else:
                log.info("standing by with %s on disk", what)
                return
