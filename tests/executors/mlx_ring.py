"""Compares groups over MLX's ring with one node, in float32. Each rank is a process.

python -m tests.executors.mlx_ring [--ranks N] [--stranger] [FAMILY... | images]
"""

import argparse
import multiprocessing
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np

from pxd.executors.group.rank_messages import receive_message, send_message
from pxd.executors.group.shard_engine import ShardEngine
from pxd.executors.group.socket_collective import SocketCollective
from pxd.executors.mlx.describe import describe
from pxd.executors.mlx.distributed import MlxCollective
from pxd.executors.mlx.loader import load_runner
from pxd.executors.mlx.sharding import CHECKED
from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.wire import LinkEnd, LinkPeer, LinkSpec, Shard, Step, Tensor
from tests.executors.scheduled import ScheduledPipeline
from tests.executors.shard_cases import TOLERANCE, logprobs, make_model

HOST, TIMEOUT_S = "127.0.0.1", 120
END = Step(pipeline="end", session=0, step=0, rows=(), tensor=Tensor("i32", (0,)))
SHARES = {2: [(1, 1), (3, 1)], 3: [(1, 2, 1), (2, 1, 1)], 4: [(1, 1, 1, 1)] * 2}


def cases(models: list[Path], ranks: int) -> Iterator[tuple[Path, int, int, tuple[int, ...]]]:
    """The whole model on a group, and then its second half."""
    for path in models:
        description = describe(path)
        whole, half = SHARES[ranks]
        yield path, 0, description.layers, whole
        if description.sharding.units >= sum(half):
            yield path, description.layers // 2, description.layers, half


def difference(path: Path, start: int, layers: int, group: Any, info: Any) -> float:
    before = ScheduledPipeline.load(path, (0, start) if start else ())
    grouped = ScheduledPipeline([*before.engines, group], [*before.infos, info])
    if path.name == "images":
        from tests.executors import image_matrix

        found = image_matrix.cases(image_matrix.ImageReference(path), grouped)
        return max(error for _, error in found)
    return float(
        np.abs(logprobs(grouped) - logprobs(ScheduledPipeline.load(path, (0, layers)))).max()
    )


def run_rank(spec: LinkSpec, sockets: list[socket.socket], models: list[Path]) -> None:
    link, right = SocketCollective(spec, sockets, TIMEOUT_S), True
    try:
        ring = MlxCollective("ring", spec, link)
    except ExecutorError as error:
        sys.exit(f"rank {spec.rank}: {error}")
    for path, start, end, shares in cases(models, link.size):
        engine: Any = ShardEngine(load_runner)
        own = LoadSpec(path=str(path), start=start, end=end, shard=Shard(spec.rank, shares))
        info = engine.load(own, lambda _: None)
        engine.join(link, spec, "tls", last=True)
        engine.runner.set_collective(ring)  # which starts only once in a process
        if spec.rank:
            while (received := receive_message(link))[0] != END:
                engine.follow(*received)
            continue
        group = SimpleNamespace(**vars(engine), step=partial(engine.lead, link))
        error = difference(path, start, end, group, info)
        send_message(link, END)
        right &= error < TOLERANCE
        print(f"{path.name} from layer {start}, shares {shares}: {error:.0e}", flush=True)
    sys.exit(not right)


def intrude(server: socket.socket, port: int, ranks: list[Any]) -> None:
    """Take the ring's connection, which follows a trial, and connect to `port` in its place."""
    server.settimeout(TIMEOUT_S)
    with server, server.accept()[0], server.accept()[0]:
        while ranks[0].is_alive():
            with suppress(ConnectionRefusedError), socket.create_connection((HOST, port)):
                ranks[0].join()


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("families", nargs="*", default=sorted(CHECKED))
    parser.add_argument("--ranks", type=int, default=2, choices=SHARES)
    parser.add_argument("--stranger", action="store_true", help="The ring must then be refused.")
    given = parser.parse_args()
    with ExitStack() as bound:
        servers = [bound.enter_context(socket.create_server((HOST, 0))) for _ in range(given.ranks)]
        ends = [LinkEnd(host=HOST, port=server.getsockname()[1]) for server in servers]
    stranger, sockets = socket.create_server((HOST, 0)), {}
    for rank in range(given.ranks):
        for other in range(rank):
            sockets[rank, other], sockets[other, rank] = socket.socketpair()
    with tempfile.TemporaryDirectory(prefix="pxd-ring-") as directory:
        models = [Path(directory, family) for family in given.families]
        for path in models:
            if path.name == "images":
                from tests.vision_models import make_vision_model

                path.mkdir()
                models[models.index(path)] = make_vision_model("qwen3_vl", path)
            else:
                make_model(path.name, path)
        ranks = []
        for rank, here in enumerate(ends):
            peers = [LinkPeer(n, here=here, there=end) for n, end in enumerate(ends) if n != rank]
            if given.stranger and not rank:
                diverted = LinkEnd(host=HOST, port=stranger.getsockname()[1])
                peers[0] = LinkPeer(1, here=here, there=diverted)
            own = [sockets[rank, peer.rank] for peer in peers]
            arguments = LinkSpec(rank, b"", b"", tuple(peers)), own, models
            ranks.append(
                multiprocessing.get_context("spawn").Process(None, run_rank, args=arguments)
            )
            ranks[-1].start()
            for each in own:
                each.close()
        if given.stranger:
            intrude(stranger, ends[1].port, ranks)
        for each in ranks:
            each.join()
    return int(any(bool(each.exitcode) != given.stranger for each in ranks))


if __name__ == "__main__":
    sys.exit(main())
