"""Ranks hold no memory that nobody needs; without SGLang."""

import socket
import subprocess
import sys
from multiprocessing.connection import Connection

import msgspec
import pytest

pytest.importorskip("torch")

import torch

from pxd.backends.sglang.kv_cache import CachePools, StatefulSglangKVCache
from pxd.backends.sglang.ranks import Ranks
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import NewRequest

ENDLESS_RANK = """
import signal
from pxd.backends.sglang.ranks import serve_calls

class Runner:
    def load(self) -> None:
        signal.pause()

serve_calls(0, Runner())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="SGLang needs Linux")
def test_a_rank_ends_if_rank_0_died_while_it_started() -> None:
    ours, theirs = socket.socketpair()
    with Connection(ours.detach()) as connection:
        connection.send_bytes(msgspec.msgpack.encode(["Runner.load", [], True]))
    with theirs:
        subprocess.run([sys.executable, "-c", ENDLESS_RANK], stdin=theirs, check=True, timeout=30)


def test_snapshots_of_accepted_drafts_do_not_pile_up() -> None:
    pools = CachePools(rank=0)
    pools.attach([torch.zeros(2 * BLOCK_TOKENS, 1)], [torch.zeros(1, 6, 1)])
    cache = StatefulSglangKVCache(pools, Ranks(1), num_blocks=1, max_requests=4)
    cache._tables.open([NewRequest(0, SamplingParams())], [])
    cache.write_state(0, bytearray(b"kept"))
    needed = cache.snapshot(0)
    for request in (1, 2, 3):
        cache.snapshot(request)
    assert len(pools._snapshots) == 2

    cache.write_state(0, bytearray(b"lost"))
    cache.restore(0, needed)
    assert bytes(cache.read_state(0)) == b"kept"
