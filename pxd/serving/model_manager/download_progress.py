"""Publishes this node's downloads from the hub, with their speed, and lists those of all nodes."""

from collections import deque
from collections.abc import Iterable

import trio

from pxd.cluster.model_names import shortest_unique_name
from pxd.cluster.records import MAX_DOWNLOADS, HubDownload, NodeRecord
from pxd.models.hub.running_downloads import RunningDownload, running_downloads
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.name_resolution import lookup_name
from pxd.views.status_types import DownloadView
from pxd.wire import MAX_COUNT

PUBLISH_INTERVAL_S = 1.0
NUM_SPEED_SAMPLES = 15
"""The speed is the average since the oldest of so many samples."""


async def publish_downloads(cluster: Cluster) -> None:
    """Keep the record's `downloads` up to date, until cancelled."""
    # For each running download, its latest samples of (time in seconds, bytes done).
    history: dict[RunningDownload, deque[tuple[float, int]]] = {}
    while True:
        running = running_downloads()[:MAX_DOWNLOADS]
        history = {
            download: history.get(download, deque(maxlen=NUM_SPEED_SAMPLES)) for download in running
        }
        downloads = []
        for download, samples in history.items():
            done = download.done  # Read once: another thread updates it.
            samples.append((trio.current_time(), done))
            speed = _bytes_per_second(samples)
            source = download.source
            name = download.model or lookup_name(cluster, source) or shortest_unique_name(source)
            repository = source.partition(":")[0]
            # Keep the sizes and the name within the limits of a node's record.
            sizes = min(done, MAX_COUNT), min(download.total, MAX_COUNT)
            downloads.append(HubDownload(name[:256], repository, *sizes, speed))
        if tuple(downloads) != cluster.record.downloads:
            cluster.update(downloads=tuple(downloads))
        await trio.sleep(PUBLISH_INTERVAL_S)


def _bytes_per_second(samples: deque[tuple[float, int]]) -> int | None:
    """Return the average speed over samples of (time, bytes done); None if no time has passed."""
    start_time, start_bytes = samples[0]
    end_time, end_bytes = samples[-1]
    if end_time <= start_time:
        return None
    return max(0, round((end_bytes - start_bytes) / (end_time - start_time)))


def download_views(records: Iterable[NodeRecord]) -> list[DownloadView]:
    return [
        DownloadView(
            node=record.id,
            model=download.model,
            repository=download.repository,
            done=min(download.done, download.total),
            total=download.total,
            bytes_per_s=download.speed,
        )
        for record in sorted(records, key=lambda record: record.name)
        for download in record.downloads
    ]
