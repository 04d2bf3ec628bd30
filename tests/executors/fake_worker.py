"""A worker without a model, for tests of the process around it. Its argument is the socket.

Its engine does what the pipeline name of a step says: ``echo``, ``sleep:SECONDS``, ``exit:CODE``,
``reject``, ``starve``, ``forward``; ``copy`` reports a copy.
Its vision encoder does what the name of an image's array says.
"""

import faulthandler
import os
import subprocess
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from pxd.cluster.records import Device
from pxd.executors.protocol import (
    ExecutorError,
    LoadSpec,
    MemoryReport,
    ModelDescription,
    Progress,
    StageInfo,
    StepOutput,
    StepRejected,
)
from pxd.machine.process.scratch import ensure_directory
from pxd.models.image_inputs import ImageInputs
from pxd.patches import hide_torch
from pxd.scheduler.capabilities import Capabilities
from pxd.wire import Buffer, CopyDone, Step, Tensor
from pxd.worker import __main__ as worker
from pxd.worker.backend import Backend
from pxd.worker.engine import Engine
from pxd.worker.kv_cache.offload_thread import OffloadReporter
from pxd.worker.runner import RunnerConfig


class FakeEngine:
    runner = offload_files = None

    def __init__(self, report: OffloadReporter) -> None:
        self.report = report
        self.encoded_images: dict[bytes, np.ndarray] = {}
        self.may_encode = threading.Event()

    def load(self, spec: LoadSpec, progress: Progress) -> StageInfo:
        if spec.path == "/refused":
            raise ExecutorError("no such model")
        if spec.path == "/crash":
            raise IndexError("something unforeseen")
        if spec.path == "/litter":
            (ensure_directory() / "view").mkdir()
            progress(0.1)
            time.sleep(600)
        if spec.path == "/slow":
            progress(0.1)
            time.sleep(600)
        if spec.path.endswith("/nvcc"):  # A shell of that name, busy until this file exists.
            subprocess.run(
                [spec.path, "-c", 'until [ -e "$0.done" ]; do :; done; read _'], stdin=os.pipe()[0]
            )
        if spec.path in ("/slow-disk", "/prefault"):
            weights = []
            size = spec.weight_bytes // 20
            with open("/dev/zero", "rb") as file:
                for _ in range(20):
                    weights.append(file.read(size) if spec.path == "/slow-disk" else b"w" * size)
                    time.sleep(0.15)
            time.sleep(600)
        if spec.path == "/vision":
            config = RunnerConfig(True, True, 1, 4, encode_image=self.encode_image)
            self.runner = SimpleNamespace(config=config)
        for done in (0.25, 0.5, 2.0):
            progress(done)
        return StageInfo(capabilities=Capabilities(kv_tokens=spec.kv_bytes))

    def encode_image(self, inputs: ImageInputs) -> np.ndarray:
        [(action, array)] = inputs.arrays.items()
        if action == "wait":
            self.may_encode.wait()
        elif action == "starve":
            raise RuntimeError("CUDA out of memory")
        elif action == "hang":
            time.sleep(600)
        elif action == "crash":
            raise KeyError("pixel_values")
        return array.numpy()

    def step(self, step: Step, body: Buffer) -> StepOutput:
        action, _, argument = step.pipeline.partition(":")
        if action == "sleep":
            time.sleep(float(argument))
        elif action == "let-encode":
            self.may_encode.set()
        elif action == "exit":
            print("about to leave", file=sys.stderr, flush=True)
            os._exit(int(argument))
        elif action == "abort":
            print("INFO all is well\nErrorDeviceLost", file=sys.stderr, flush=True)
            threading.Thread(target=threading.Event().wait, daemon=True).start()
            faulthandler.enable()
            os.abort()
        elif action == "reject":
            raise StepRejected("unknown-request", "never heard of it", (7,))
        elif action == "starve":
            raise StepRejected(
                "out-of-memory", "no room", tuple(row.request_id for row in step.rows)
            )
        elif action == "forward":
            return step.tensor, bytes(body)
        elif action == "copy" and step.store:
            copied = CopyDone(pipeline=step.pipeline, session=step.session, event=step.store.event)
            # Its own thread, and this step's reply after it or before it.
            threading.Thread(target=self.report, args=(copied,)).start()
        return tuple(100 + row.request_id for row in step.rows if row.num_samples)

    def probe(self) -> StepOutput:
        return Tensor("f32", (2, 1)), bytes(8)

    def memory(self) -> MemoryReport:
        return MemoryReport(requests=0)


class FakeBackend(Backend):
    def engine(self, report: OffloadReporter) -> Engine:
        return FakeEngine(report)

    def describe(self, path: Path, variant: object = None) -> ModelDescription:
        if not path.is_dir():
            raise ExecutorError(f"nothing at {path}")
        return ModelDescription(
            layers=1,
            hidden_size=1,
            context=os.getpid(),
            layer_bytes=(1,),
            embedding_bytes=1,
            lm_head_bytes=1,
            tied=True,
            kv_bytes_per_token=(1,),
            splits=(),
        )

    def measure(self) -> Device:
        return Device(kind="cpu", name="fake")


if __name__ == "__main__":
    hide_torch()
    worker.is_encoder = lambda _path: False  # Its models have no files.
    sys.exit(worker.serve(int(sys.argv[1]), FakeBackend("mlx")))
