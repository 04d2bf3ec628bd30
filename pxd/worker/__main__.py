"""Runs an executor inside its own process: `python -m pxd.worker KIND [OTHER] FD`.

The main thread reads commands from the socket FD, runs them on the engine and replies in order.
Tensor libraries bind arrays and streams to threads, so no other thread touches the engine. Other
threads report the copies of KV offloading, and encode images. If KIND rejects a model that the kind
OTHER can run, the error suggests OTHER. The process lives exactly as long as the daemon holds the
other end of the socket.
"""

import logging
import signal
import socket
import sys
from functools import cache, partial
from pathlib import Path

import msgspec

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.records import LLAMA_CPP, Device
from pxd.cluster.reports import FastPath
from pxd.executors.messages import (
    Check,
    Checked,
    Describe,
    Described,
    EncodeImageInputs,
    Failed,
    GpuMemory,
    ImageEncoded,
    Load,
    Loaded,
    LoadProgress,
    Measure,
    Measured,
    Memory,
    ReadGpuMemory,
    ReadMemory,
    Rebuild,
    Resize,
    Resized,
    SkipTo,
    WorkerReply,
    command_decoder,
)
from pxd.executors.protocol import (
    ExecutorError,
    GpuUnusable,
    LoadSpec,
    ModelDescription,
    ModelRefused,
    NoMemory,
    StageInfo,
    ValidationResults,
)
from pxd.executors.step_errors import is_disk_full, is_out_of_memory
from pxd.framing import WireError
from pxd.machine.process import memory
from pxd.machine.process.sandbox import confine
from pxd.machine.process.worker_socket import (
    FrameSocket,
    disable_core_dumps,
    exit_with_parent,
)
from pxd.model_options import ModelVariant
from pxd.models import DEMO_DIRECTORY
from pxd.models.containment import model_paths
from pxd.patches import cache_transformers_index, hide_torch
from pxd.settings import FAST_PATHS
from pxd.units import cdiv
from pxd.wire import Buffer, Nack, Sampled, Step
from pxd.worker.backend import Backend
from pxd.worker.checks.cached_results import cache_trial_results
from pxd.worker.checks.fast_paths import disable_fast_paths, fast_paths
from pxd.worker.checks.health_check import HealthCheck
from pxd.worker.encoder_engine import EncoderEngine
from pxd.worker.engine import Engine
from pxd.worker.heartbeat import Heartbeat
from pxd.worker.image_thread import ImageThread
from pxd.worker.loading.encoder_files import is_encoder
from pxd.worker.loading.stage_memory import promise_memory
from pxd.worker.replies import MAX_REASON_CHARACTERS, draft_after_reply, run_step

log = logging.getLogger(__name__)

PROCESS_GROWTH_BYTES = 32 << 20
"""The extra memory that a process takes once it serves: mostly library pages that steps touch."""
OVERHEAD_ROUNDING_BYTES = 8 << 20
"""The measured size of a process is rounded up to a multiple of this many bytes."""

_Request = Load | Rebuild | Resize | ReadMemory | Describe | Measure | ReadGpuMemory


class Worker:
    """Runs commands on one backend; the engine is created at the first `Load`."""

    def __init__(self, connection: socket.socket, backend: Backend, other: Backend | None) -> None:
        self._frames = FrameSocket(connection, command_decoder)
        # Before its ABI 8, Landlock leaves out the threads that run already. So this one starts
        # only with the first command that may take long.
        self._watch_parent = cache(partial(exit_with_parent, connection))
        self._backend = backend
        self._alternative_backend = other
        self._engine: Engine | EncoderEngine | None = None
        self._is_sandboxed = False
        self._health_check: HealthCheck | None = None
        self._heartbeat: Heartbeat | None = None
        self._image_thread: ImageThread | None = None

    def run(self) -> None:
        """Serve until the daemon closes the socket.

        Raises `WireError` or `ExecutorError` only because of a bug in the daemon.
        """
        while True:
            if self._heartbeat is not None:
                self._heartbeat.run_until(self._frames.wait)
            try:
                command, body = self._frames.receive()
            except EOFError:
                return
            if isinstance(command, Step):
                self._frames.send(*self._step(command, body))
                if self._engine and (drafted := draft_after_reply(self._engine, command)):
                    self._frames.send(drafted)
                if command.rows and self._heartbeat is not None:
                    self._heartbeat.extend()
            elif isinstance(command, EncodeImageInputs):
                self._encode_image(command, body)
                del body  # Do not keep the pixels alive until the next command.
            elif isinstance(command, SkipTo):
                self._skip_to(command.layer)
            elif isinstance(command, Check):
                self._frames.send(self._health_check.run() if self._health_check else Checked())
            else:
                self._frames.send(self._reply_to(command))

    def _step(self, step: Step, body: Buffer) -> tuple[Sampled | Nack | Step, Buffer]:
        fault = self._health_check.fault if self._health_check else ""
        if self._engine is None or fault:
            nack = Nack(
                pipeline=step.pipeline,
                session=step.session,
                step=step.step,
                code="not-ready",
                reason=fault or "no layers are loaded",
            )
            return nack, b""
        return run_step(self._engine, step, body)

    def _skip_to(self, layer: int) -> None:
        self._get_or_create_engine().skip_to(layer)
        if self._health_check is not None:
            self._health_check.set_first_layer(layer)

    def _encode_image(self, command: EncodeImageInputs, body: Buffer) -> None:
        if self._image_thread is None:
            self._frames.send(ImageEncoded(failure="its engine has no vision encoder loaded"))
        else:
            self._image_thread.submit(command, body)

    def _reply_to(self, command: _Request) -> WorkerReply:
        try:
            return self._execute(command)
        except ExecutorError as error:
            return Failed(
                str(error)[:MAX_REASON_CHARACTERS],
                refused=isinstance(error, ModelRefused),
                no_gpu=isinstance(error, GpuUnusable),
                no_memory=_is_memory_error(error),
                no_disk=is_disk_full(error),
            )
        except Exception as error:
            # Nothing in a model directory may end the process.
            log.exception("%s failed", type(command).__name__)
            reason = f"{type(error).__name__}: {error}"[:MAX_REASON_CHARACTERS]
            return Failed(reason, no_memory=_is_memory_error(error), no_disk=is_disk_full(error))

    def _execute(self, command: _Request) -> WorkerReply:
        match command:
            case Load(spec):
                self._enter_sandbox(spec.path, spec.offload_directory if spec.offload_bytes else "")
                return Loaded(self._load(spec))
            case Resize(kv_bytes, attention_bytes):
                memory.trim()  # Memory that steps have freed is budgeted as working memory.
                return Resized(self._get_or_create_engine().resize(kv_bytes, attention_bytes))
            case Rebuild(target):
                engine = self._get_or_create_engine()
                if isinstance(engine, EncoderEngine):
                    raise ExecutorError("an encoder has no KV cache")
                with memory.free_large_blocks_eagerly():
                    return Loaded(engine.rebuild(target))
            case ReadMemory():
                return Memory(self._get_or_create_engine().memory())
            case Describe(path, offload_directory, variant, cached):
                self._enter_sandbox(path, offload_directory)
                with cache_trial_results(cached) as outcomes:
                    description = self._describe(Path(path), variant)
                memory.release()
                return Described(msgspec.structs.replace(description, outcomes=outcomes))
            case Measure():
                self._watch_parent()
                return Measured(self._measure())
            case ReadGpuMemory():
                self._watch_parent()
                return GpuMemory(self._backend.free_gpu_memory())

    def _load(self, spec: LoadSpec) -> StageInfo:
        disable_fast_paths(spec.left_out, self._frames.send)
        promise_memory(spec.is_memory_promised)
        with cache_trial_results(spec.findings.outcomes) as outcomes:
            info = self._load_stage(spec)
        assert self._health_check is not None
        runner = self._engine.runner if isinstance(self._engine, Engine) else None
        mismatch = runner.config.decode_mismatch if runner else ""
        check = self._health_check
        findings = ValidationResults(check.baseline, outcomes, mismatch, check.is_excused)
        return msgspec.structs.replace(info, findings=findings)

    def _load_stage(self, spec: LoadSpec) -> StageInfo:
        """Create the engine that the stage needs, load it, and start its helpers."""
        # A failed load may be retried. After a successful one, which leaves a health check, the
        # engine must not be replaced, so that it refuses the second load.
        is_first_load = self._health_check is None
        # After the first load, the sandbox lets the worker read no other model.
        if is_first_load and is_encoder(Path(spec.path)):
            return self._load_encoder(spec)
        engine = self._get_or_create_engine()
        if isinstance(engine, EncoderEngine):
            raise ExecutorError("this process already holds a stage; start another process")
        memory.release()
        with memory.free_large_blocks_eagerly():
            info = engine.load(spec, self._send_progress)
        self._health_check = HealthCheck(engine, spec.start, spec.findings.baseline)
        if (runner := engine.runner) is not None:
            if runner.config.needs_heartbeat:
                self._heartbeat = Heartbeat(runner.ops)
            if encode := runner.config.encode_image:
                self._image_thread = ImageThread(
                    encode, engine.encoded_images, self._frames.send, runner.config.wait_for_device
                )
        if spec.working_bytes:
            info = engine.measure_steps(info, spec.working_bytes - spec.scratch_bytes)
        memory.release()
        return info

    def _load_encoder(self, spec: LoadSpec) -> StageInfo:
        with memory.free_large_blocks_eagerly():
            engine = self._backend.encoder_engine(spec, self._send_progress)
        self._health_check = HealthCheck(engine, 0, spec.findings.baseline)
        self._engine = engine
        memory.release()
        return msgspec.structs.replace(engine.info, fast_paths=fast_paths())

    def _measure(self) -> Device:
        """Measure the device.

        If it uses host memory, its overhead includes this process, with the bundled model loaded.
        """
        device = self._backend.measure()
        if device.has_own_memory:
            return device
        if not EXECUTOR_KINDS[self._backend.kind].needs_process_per_model:
            # A trial that ends the process must not keep the node from starting.
            disable_fast_paths(FastPath(name, "it only measures") for name in FAST_PATHS)
            engine = self._backend.engine()
            engine.load(LoadSpec(path=str(DEMO_DIRECTORY), start=1, end=2), lambda _: None)
        memory.release()
        # Round up, so that the same `--memory` gives the same capacity after each measurement.
        process_bytes = (
            cdiv(memory.resident_bytes(), OVERHEAD_ROUNDING_BYTES) * OVERHEAD_ROUNDING_BYTES
        )
        overhead = device.overhead + process_bytes + PROCESS_GROWTH_BYTES
        return msgspec.structs.replace(device, overhead=overhead)

    def _enter_sandbox(self, model: str, writable: str) -> None:
        """Sandbox the process, once: it may read `model`, and write `writable` unless empty."""
        if not self._is_sandboxed:
            confine(
                model_paths(Path(model)), [Path(writable)] if writable else [], is_executor=True
            )
            self._is_sandboxed = True
            self._watch_parent()

    def _describe(self, path: Path, variant: ModelVariant) -> ModelDescription:
        try:
            return self._backend.describe(path, variant)
        except ExecutorError as error:
            if self._alternative_backend is None or not _can_run(
                self._alternative_backend, path, variant
            ):
                raise
            advice = f"`pxd start --executor {self._alternative_backend.kind}` runs it, but slowly"
            raise ExecutorError(f"{error}; {advice}") from error

    def _get_or_create_engine(self) -> Engine | EncoderEngine:
        if self._engine is None:
            self._engine = self._backend.engine(self._frames.send)
        return self._engine

    def _send_progress(self, done: float) -> None:
        self._frames.send(LoadProgress(min(max(done, 0.0), 1.0)))


def _is_memory_error(error: Exception) -> bool:
    cause = error.__cause__ if isinstance(error.__cause__, Exception) else error
    return isinstance(error, NoMemory) or is_out_of_memory(cause)


def _can_run(backend: Backend, path: Path, variant: ModelVariant) -> bool:
    try:
        backend.describe(path, variant)
    except ExecutorError:
        return False
    return True


def serve(descriptor: int, backend: Backend, other: Backend | None = None) -> int:
    """Run a worker on the socket `descriptor`; returns the process's exit code."""
    # Ctrl-C reaches the whole terminal group, but only the daemon decides what to do.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(levelname)s %(message)s")
    connection = socket.socket(fileno=descriptor)
    disable_core_dumps()
    try:
        Worker(connection, backend, other).run()
    except ConnectionError:
        return 0
    except WireError as error:
        log.error("the daemon sent an unreadable frame: %s", error)
        return 1
    return 0


def main(arguments: list[str]) -> int:
    kind, *other, descriptor = arguments
    if not EXECUTOR_KINDS[kind].needs_torch:
        hide_torch()
    if kind != LLAMA_CPP:
        cache_transformers_index()
    return serve(int(descriptor), Backend(kind), *map(Backend, other))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
