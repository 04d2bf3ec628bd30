"""Reads what nodes report about their stages."""

import trio

from pxd.cluster.records import StageReport
from pxd.serving.pipeline.stage_report import METRICS_INTERVAL_S
from tests.serving.harness import ServingCluster


async def reported(cluster: ServingCluster, name: str) -> StageReport:
    """What `name` says of its stage once it has had the occasion to say it."""
    await trio.sleep(METRICS_INTERVAL_S + 1)
    [report] = cluster.members[name].record.stages
    return report
