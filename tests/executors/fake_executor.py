"""Starts an executor whose process runs `fake_worker.py`."""

import sys
from typing import Any

from pxd.executors.protocol import LoadSpec
from pxd.executors.worker_process import WorkerExecutor
from pxd.machine.process.child_process import worker_environment
from pxd.wire import Row, Step, Tensor

WORKER = [sys.executable, "-m", "tests.executors.fake_worker"]


def fake_executor(**options: Any) -> WorkerExecutor:
    return WorkerExecutor(WORKER, environment=worker_environment(), **options)


def make_step(action: str, number: int = 0, request: int = 1) -> Step:
    return Step(
        pipeline=action,
        session=3,
        step=number,
        rows=(Row(request, 5, 2, 1),),
        tensor=Tensor("i32", (2,)),
    )


BODY = b"\x01\x00\x00\x00\x02\x00\x00\x00"
SPEC = LoadSpec(path="/fine", start=2, end=5, kv_bytes=77)
