"""Compares groups over MLX's ring with one node, in float32. Each rank is a process.

python -m tests.executors.mlx.mlx_ring [--ranks N] [FAMILY... | images]
"""

import argparse
import multiprocessing
import socket
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np

from pxd.executors.mlx.describe import describe
from pxd.executors.mlx.loader import load_runner
from pxd.executors.mlx.tensor_parallel.distributed import MlxCollective
from pxd.executors.mlx.tensor_parallel.sharding import TESTED_MODELS
from pxd.executors.protocol import LoadSpec
from pxd.executors.tensor_parallel.rank_messages import receive_message, send_message
from pxd.executors.tensor_parallel.shard_engine import ShardEngine
from pxd.executors.tensor_parallel.socket_collective import SocketCollective
from pxd.wire import LinkSpec, Shard, Step, Tensor
from tests.executors.scheduled import ScheduledPipeline
from tests.executors.tensor_parallel.loopback_group import links_of
from tests.executors.tensor_parallel.shard_cases import TOLERANCE, logits, make_model
from tests.scheduler.configs import with_capabilities

TIMEOUT_S = 120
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
    return float(np.abs(logits(grouped) - logits(ScheduledPipeline.load(path, (0, layers)))).max())


def run_rank(spec: LinkSpec, sockets: list[socket.socket], models: list[Path]) -> None:
    link, right = SocketCollective(spec, sockets, TIMEOUT_S), True
    ring = MlxCollective("ring", spec, link)
    for path, start, end, shares in cases(models, link.size):
        engine: Any = ShardEngine(load_runner)
        own = LoadSpec(path=str(path), start=start, end=end, shard=Shard(spec.rank, shares))
        info = engine.load(own, lambda _: None)
        # A checkpoint must fit on every rank, as in `Capabilities.combine`.
        needed = link.all_reduce(
            np.eye(link.size, dtype=np.float32)[spec.rank] * info.capabilities.state_blocks
        )
        info = with_capabilities(info, state_blocks=int(needed.max()))
        engine.join(link, spec, "tls")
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


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("families", nargs="*", default=sorted(TESTED_MODELS))
    parser.add_argument("--ranks", type=int, default=2, choices=SHARES)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pxd-ring-") as directory:
        models = [Path(directory, family) for family in given.families]
        for path in models:
            if path.name == "images":
                from tests.support.vision_models import make_vision_model

                path.mkdir()
                models[models.index(path)] = make_vision_model("qwen3_vl", path)
            else:
                make_model(path.name, path)
        ranks = []
        for spec, sockets in links_of("a" * given.ranks, ring=True):
            arguments = spec, sockets, models
            ranks.append(
                multiprocessing.get_context("spawn").Process(None, run_rank, args=arguments)
            )
            ranks[-1].start()
            for each in sockets:
                each.close()
        for each in ranks:
            each.join()
    return int(any(each.exitcode for each in ranks))


if __name__ == "__main__":
    sys.exit(main())
