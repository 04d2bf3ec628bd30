"""Defines all that a `Node` takes from the machine that it runs on, except for its files.

`tests/simulation/` runs whole nodes on a platform of its own.
"""

import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

from pxd.admin.operations.restart import dry_run_start
from pxd.api.http.server import serve
from pxd.chat.tokenization.tokenizer_process import TokenizerProcess
from pxd.cluster.records import Device
from pxd.daemon.startup import StoredIdentity
from pxd.executors.devices import store_speeds
from pxd.executors.executor_choice import software_fingerprint
from pxd.executors.ready_executors import ReadyExecutors
from pxd.machine.memory_budget import assign_memory_offers
from pxd.models.read_cost import read_cost
from pxd.p2p.address.announced import parse_announced
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.transport.listeners import choose_endpoint
from pxd.serving.devices.memory_offer import MemoryReader
from pxd.serving.model_manager.specs import ReadCost
from pxd.settings import DEFAULT_LISTEN, Settings


@dataclass(frozen=True, kw_only=True)
class Platform:
    network: Libp2pNetwork
    serve_http: Callable[..., Awaitable[None]]
    devices: tuple[Device, ...]
    """With their first offers."""
    software: str
    executors: ReadyExecutors
    tokenizer_type: type[TokenizerProcess]
    memory: MemoryReader
    clock: Callable[[], float]
    """Returns the seconds since the epoch."""
    read_cost: ReadCost
    store_speeds: Callable[[tuple[Device, ...]], None]
    dry_run_start: Callable[[], Awaitable[list[str]]]
    start_command: str = "pxd start"
    """Starts this process again with the same options."""


def make_local_platform(
    settings: Settings,
    stored: StoredIdentity,
    devices: Sequence[Device],
    executors: ReadyExecutors,
    start_command: str,
) -> Platform:
    """Return the platform of this machine, given its measured `devices`."""
    network = Libp2pNetwork(
        node_seed=stored.node_seed,
        new_seed=stored.new_seed,
        cluster_key=stored.ring.key,
        listen=choose_endpoint(settings.listen, DEFAULT_LISTEN),
        mdns=settings.mdns,
        peers_file=settings.files.peers,
        join=stored.join,
        announced=parse_announced(settings.announce),
    )
    return Platform(
        network=network,
        serve_http=serve,
        devices=assign_memory_offers(settings, devices),
        software=software_fingerprint(settings, devices) if devices else "",
        executors=executors,
        tokenizer_type=TokenizerProcess,
        memory=MemoryReader(devices),
        clock=time.time,
        read_cost=read_cost,
        store_speeds=partial(store_speeds, settings),
        dry_run_start=dry_run_start,
        start_command=start_command,
    )
