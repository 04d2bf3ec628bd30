"""Serves dial-back requests in tests."""

from collections.abc import Callable, Sequence

from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.nat.dial_back import (
    DIAL,
    DialBackService,
)


def serve(network: Libp2pNetwork, addresses_of: Callable[[str], Sequence[str]]) -> DialBackService:
    service = DialBackService(network.identity, addresses_of, network.host_of)
    network.serve(DIAL, service.serve)
    return service
