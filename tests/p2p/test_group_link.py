from collections.abc import Sequence
from contextlib import closing

import numpy as np
import pytest
import trio

from pxd.executors.tensor_parallel.socket_collective import SocketCollective
from pxd.p2p.data_channel import bare_sockets
from pxd.p2p.group_link import OpenLink, new_link_id, open_link
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.network import NetworkError
from pxd.wire import LinkEnd, LinkSpec
from tests.p2p.nodes import Nodes, eventually


def add_ranks(link: OpenLink) -> float:
    with closing(SocketCollective(*link, timeout=30)) as collective:
        collective.handshake()
        return float(collective.all_reduce(np.array([10**link.spec.rank], np.float32))[0])


async def run_rank(
    networks: Sequence[Libp2pNetwork], link_id: bytes, rank: int, specs: dict[int, LinkSpec]
) -> None:
    link = await open_link(networks[rank], link_id, [each.peer_id for each in networks], rank)
    assert await trio.to_thread.run_sync(add_ranks, link) == int("1" * len(networks))
    specs[rank] = link.spec


async def run_group(*networks: Libp2pNetwork) -> dict[int, LinkSpec]:
    link_id, specs = new_link_id(), dict[int, LinkSpec]()
    async with trio.open_nursery() as nursery:
        for rank in range(len(networks)):
            nursery.start_soon(run_rank, networks, link_id, rank, specs)
    return specs


async def test_ranks_get_tls_between_nodes_and_addresses_where_both_trust(nodes: Nodes) -> None:
    a = await nodes.start(trusted="127.0.0.0/8")
    b = await nodes.start(a, trusted="lo, lo0")
    c = await nodes.start(a, b, trusted="192.0.2.0/24")
    specs = await run_group(a, b, c, a)
    to_b, to_c, to_own = specs[0].peers
    assert [to_b.certificate, to_own.certificate] == [specs[1].certificate, b""]
    assert (to_b.there.host, to_b.there) == ("127.0.0.1", specs[1].peers[0].here)
    assert to_c.here == to_c.there == specs[2].peers[0].there == LinkEnd()


async def test_a_closed_data_port_on_one_side_is_no_obstacle(nodes: Nodes) -> None:
    a = await nodes.start()
    first, second = sorted((a, await nodes.start(a)), key=lambda each: each.peer_id)
    second._own_addresses.data_port = 1
    assert (await run_group(first, second))[1].peers[0].dialled
    first._own_addresses.data_port = 1
    with pytest.raises(ExceptionGroup) as caught:
        await run_group(first, second)
    assert caught.group_contains(NetworkError, match="cannot connect to the data port")


async def test_strangers_and_other_members_take_no_place_in_a_link(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = await nodes.start()
    pair = sorted((a, await nodes.start(a)), key=lambda each: each.peer_id)
    member, link_id, specs = await nodes.start(*pair), new_link_id(), dict[int, LinkSpec]()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_rank, pair, link_id, 1, specs)
        await eventually(lambda: bool(pair[1]._bare_sockets._pending_opens))
        ((_, key),) = pair[1]._bare_sockets._pending_opens
        monkeypatch.setattr(bare_sockets, "RENDEZVOUS_TIMEOUT_S", 0.01)
        request = bare_sockets.SocketRequest(key)
        with pytest.raises(NetworkError, match="not expect"):
            await member.call(pair[1].peer_id, bare_sockets.OPEN, request, timeout=20)
        # More than may wait at once, from the address of the real rank.
        strangers = [await trio.open_tcp_stream("127.0.0.1", pair[1].ports()[1]) for _ in range(40)]
        for stranger, data in zip(strangers[-3:], (key, link_id, b"\x16\x03\x01"), strict=True):
            await stranger.send_all(data)
        nursery.start_soon(run_rank, pair, link_id, 0, specs)
    assert specs[0].peers[0].dialled, "the first attempt succeeded"
    for stranger in strangers:
        await stranger.aclose()
