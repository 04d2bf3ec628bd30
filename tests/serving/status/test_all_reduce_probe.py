"""When all-reduces are timed, and what the cluster hears of it."""

from pathlib import Path

import trio

from pxd.cluster.records import Device, NodeRecord
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.planning.links import GroupPath
from pxd.serving.status.all_reduce_probe import AllReduceProber
from tests.p2p.nodes import Nodes
from tests.serving.status.seen_member import Seen
from tests.serving.views import view


def prober_of(network: Libp2pNetwork, *all_ids: str) -> AllReduceProber:
    members = {each: Seen(NodeRecord(id=each, name="n", devices=(Device(),))) for each in all_ids}
    return AllReduceProber(network, view(network.peer_id, members), lambda: True, lambda: None)


async def test_nodes_time_real_links_and_notice_closed_ports(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    nodes = Nodes(nursery, tmp_path)
    one = await nodes.start()
    networks = [one, two := await nodes.start(one), await nodes.start(one, two)]
    networks.sort(key=lambda each: each.peer_id)
    a, b, c = (each.peer_id for each in networks)
    first, second, _ = (prober_of(each, a, b, c) for each in networks)
    networks[1]._own_addresses.data_port = networks[2]._own_addresses.data_port = 1
    assert first.path_to(b) == GroupPath()
    await second.time_due_links()
    await first.time_due_links()
    assert second.path_to(c) == GroupPath(direct=False)
    for path in first.path_to(b), first.path_to(c):
        assert 0 < path.median <= path.p90
        assert path.bandwidth > 0
        assert (path.direct, path.wireless, path.trusted) == (True, False, False)
