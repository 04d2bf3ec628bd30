"""A stage on several ranks, whose collective operation is a sum through a pipe.

A group ends its process when a rank is gone, so each test runs this module as a program.
"""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.engine import Engine
from pxd.executors.protocol import LoadSpec
from pxd.executors.ranks import RankGroup
from pxd.executors.runner import ForwardBatch, ForwardOutput
from pxd.wire import Row, Step, Tensor
from tests.executors.test_engine import AddingRunner, Slots, opened

CRASH = 13
"""The token at which rank 1 fails."""


class Shard(AddingRunner):
    def __init__(self, rank: int, pipe: int) -> None:
        super().__init__(False, Slots())
        self._rank, self._pipe = rank, pipe

    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        own = super().forward(batch).values
        if self._rank == 0:
            other = np.frombuffer(os.read(self._pipe, own.nbytes), np.float32)
            return ForwardOutput(own + 1000 * other[:, None])
        if CRASH in np.frombuffer(batch.body, "<i4"):
            raise RuntimeError("the device is gone")
        os.write(self._pipe, own.tobytes())
        return ForwardOutput(own)


def load_rank(options: bytes) -> Shard:
    return Shard(*options)


def main(last_token: int) -> None:
    """Print the last hidden state of a request, and of one that starts with a copy of its block."""
    reader, writer = os.pipe()
    group = RankGroup(load_rank, [bytes([0, reader]), bytes([1, writer])], [writer])
    engine = Engine(lambda *_: group)
    engine.load(LoadSpec(path="", start=0, end=1), lambda _: None)
    for row, token, more in (
        (Row(1, 0, BLOCK_TOKENS, 0), 1, opened(1, 4)),
        (Row(2, BLOCK_TOKENS, 1, 0), last_token, opened(2, 0, 3, cached=BLOCK_TOKENS, hits=(4,))),
    ):
        tensor = Tensor("i32", (row.count,))
        step = Step(pipeline="p", session=0, step=0, rows=(row,), tensor=tensor, **more)
        _, body = engine.step(step, np.full(row.count, token, "<i4").tobytes())
        print(int(np.frombuffer(body, np.float32)[-1]), flush=True)
    os._exit(0)


def run(last_token: int) -> subprocess.CompletedProcess[str]:
    program = f"from {__name__} import main; main({last_token})"
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}
    command = [sys.executable, "-c", program]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)


def test_every_rank_runs_each_batch_and_copies_each_block() -> None:
    done = run(2)
    assert (done.returncode, done.stdout.split()) == (0, ["64064", "66066"]), done.stderr


def test_rank_0_exits_instead_of_waiting_for_a_rank_that_failed() -> None:
    done = run(CRASH)
    assert (done.returncode, done.stdout.split()) == (1, ["64064"])
    assert "rank 1 is gone" in done.stderr
