"""Dials a node without the cluster key."""

import trio

from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.transport.noise import Libp2pIdentity, TcpStream
from pxd.p2p.transport.yamux import Yamux, YamuxStream


def port_of(network: Libp2pNetwork) -> int:
    return int(network.addresses()[0].split("/")[4])


async def dial_as_stranger(nursery: trio.Nursery, victim: Libp2pNetwork) -> Yamux:
    """Noise and Yamux as they should be, and nothing more."""
    stream = await trio.open_tcp_stream("127.0.0.1", port_of(victim))
    secured = await Libp2pIdentity(b"s" * 32).secure_outbound(TcpStream(stream), victim.peer_id)
    muxer = Yamux(secured, initiator=True)

    async def refuse(stream: YamuxStream) -> None:
        stream.reset()

    nursery.start_soon(muxer.run, refuse)
    return muxer
