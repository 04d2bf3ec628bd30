"""Bundles the services behind the commands that control a cluster."""

from typing import NamedTuple

import trio

from pxd.admin.operations.downloads import Downloads
from pxd.admin.operations.drain import Drains
from pxd.admin.operations.former_members import FormerMembers
from pxd.admin.operations.logs import NodeLogs
from pxd.admin.operations.member_access import MemberAccess
from pxd.admin.operations.remove_model import ModelRemover
from pxd.admin.operations.response_exchange import ResponseExchange
from pxd.admin.operations.restart import Restarter
from pxd.admin.operations.running_requests import RunningRequests
from pxd.admin.operations.served_models import ServedModels
from pxd.admin.operations.step_logs import StepLogs
from pxd.admin.operations.variants import Variants
from pxd.admin.usage.cluster_usage import ClusterUsage


class Operations(NamedTuple):
    served_models: ServedModels
    """Which models are pinned."""
    variants: Variants
    remover: ModelRemover
    downloads: Downloads
    drains: Drains
    """Which nodes are drained and take no part in plans."""
    former_members: FormerMembers
    """The machines that are offline or stopped."""
    logs: NodeLogs
    step_logs: StepLogs
    restarter: Restarter
    member_access: MemberAccess
    """Which machines are banned, and the rotation of the cluster key."""
    requests: RunningRequests
    usage: ClusterUsage
    responses: ResponseExchange

    async def run(self) -> None:
        """Run the services' background loops until cancelled."""
        async with trio.open_nursery() as nursery:
            for part in (self.served_models, self.remover, self.drains, self.former_members):
                nursery.start_soon(part.run)
            nursery.start_soon(self.usage.run)
