"""Publishes this node's downloads from the hub, with their speed, and lists those of all nodes."""

from collections import deque
from collections.abc import Iterable

import trio

from pxd.cluster.model_names import name_for
from pxd.cluster.records import MAX_DOWNLOADS, HubDownload, NodeRecord
from pxd.models.running_downloads import RunningDownload, running_downloads
from pxd.serving.cluster import Cluster
from pxd.serving.models.name_resolution import known_name
from pxd.views.status_types import DownloadView
from pxd.wire import MAX_COUNT

EVERY_S = 1.0
SAMPLES = 15
"""The speed is the average since the oldest of so many samples."""


async def publish_downloads(cluster: Cluster) -> None:
    """Keep the record's `downloads` up to date, until cancelled."""
    history: dict[RunningDownload, deque[tuple[float, int]]] = {}
    while True:
        running = running_downloads()[:MAX_DOWNLOADS]
        history = {each: history.get(each, deque(maxlen=SAMPLES)) for each in running}
        found = []
        for download, samples in history.items():
            samples.append((trio.current_time(), download.done))
            (began, first), (now, done) = samples[0], samples[-1]
            speed = max(0, round((done - first) / (now - began))) if now > began else None
            source = download.source
            name = download.model or known_name(cluster, source) or name_for(source)
            repository = source.partition(":")[0]
            sizes = min(done, MAX_COUNT), min(download.total, MAX_COUNT)
            found.append(HubDownload(name[:256], repository, *sizes, speed))
        if tuple(found) != cluster.record.downloads:
            cluster.update(downloads=tuple(found))
        await trio.sleep(EVERY_S)


def download_views(records: Iterable[NodeRecord]) -> list[DownloadView]:
    return [
        DownloadView(
            node=record.id,
            model=each.model,
            repository=each.repository,
            done=min(each.done, each.total),
            total=each.total,
            bytes_per_s=each.speed,
        )
        for record in sorted(records, key=lambda record: record.name)
        for each in record.downloads
    ]
