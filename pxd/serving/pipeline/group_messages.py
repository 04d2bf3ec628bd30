"""The RPCs between the daemons of a tensor-parallel group. `group_ranks.py` serves them.

They set up and tear down a link: the sockets over which the ranks' executors run all-reduces.
"""

from typing import Annotated

import msgspec

from pxd.p2p.group_link import LINK_ID_BYTES
from pxd.p2p.network import Method
from pxd.serving.pipeline.group_offload import OffloadReport
from pxd.wire import (
    DeviceIndex,
    Identifier,
    Reason,
)

LinkId = Annotated[bytes, msgspec.Meta(min_length=LINK_ID_BYTES, max_length=LINK_ID_BYTES)]


class BreakCause(msgspec.Struct, frozen=True):
    """Why a link ended."""

    why: Reason
    has_failed: bool = False
    """Whether an executor failed. A request may have caused that, as with any executor's death."""


class LinkRequest(msgspec.Struct, frozen=True):
    """Rank 0 asks the rank on `device` to open a link."""

    pipeline: Identifier
    device: DeviceIndex
    link_id: LinkId


class RankLeaves(msgspec.Struct, frozen=True):
    """Tells rank 0, which is on `device`, that the sender is about to close a link."""

    pipeline: Identifier
    device: DeviceIndex
    link_id: LinkId
    cause: BreakCause


class RankOffload(msgspec.Struct, frozen=True):
    """Carries a rank's report on KV offloading to rank 0, which is on `device`."""

    device: DeviceIndex
    report: OffloadReport


LINK: Method[LinkRequest, None] = Method("group.link", LinkRequest, type(None), limit=512)
LEAVE: Method[RankLeaves, None] = Method("group.leave", RankLeaves, type(None), limit=16384)
OFFLOAD: Method[RankOffload, None] = Method("group.offload", RankOffload, type(None))
