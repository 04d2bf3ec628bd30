"""Checks that a loaded stage still computes what it did when it was loaded.

The probe, a short fixed step, shows a device that fails or computes wrongly.

Its result at load is the baseline. If the probe gives no repeatable, finite result, the
baseline is None, and checks only look for errors. A stage that skips its first layers computes
something else, so there is a baseline for each layer that it has begun at.
"""

import logging
from typing import TYPE_CHECKING

import numpy as np

from pxd.executors.baseline import matches_baseline
from pxd.executors.messages import Checked
from pxd.executors.protocol import (
    ExecutorError,
    NoMemory,
    ProbeResult,
    StepRejected,
    TokenWithLogprobs,
)
from pxd.executors.step_errors import classify_step_error
from pxd.wire import Tensor

if TYPE_CHECKING:
    # Only for annotations, since a worker that describes or measures needs no engine.
    from pxd.worker.encoder_engine import EncoderEngine
    from pxd.worker.engine import Engine

log = logging.getLogger(__name__)

MAX_FAULT_CHARACTERS = 1000


class HealthCheck:
    """Keeps an engine's results at load, and compares later ones with them."""

    def __init__(
        self, engine: "Engine | EncoderEngine", first_layer: int, earlier: ProbeResult | None = None
    ) -> None:
        """Run the probe for a baseline. Raises `ExecutorError` if the engine cannot run it.

        `earlier` is the baseline of an earlier load. Agreeing with it saves a second run.
        """
        self._engine = engine
        self._damage_reported = 0  # damaged offloaded blocks that earlier checks have reported
        self.fault = ""
        """What a check has found; empty while none has failed."""
        self._has_raised = False  # whether the fault is an error, rather than wrong values
        self._first_layer = first_layer
        self.is_excused = False
        """Whether a baseline is missing because the device is not deterministic."""
        self.baseline = self._measure_baseline(earlier)
        self._baselines = {first_layer: self.baseline}

    def set_first_layer(self, layer: int) -> None:
        """Note the first layer that the engine runs now. Raises `ExecutorError`."""
        self._first_layer = layer
        if layer not in self._baselines:
            try:
                self._baselines[layer] = self._measure_baseline()
            except NoMemory as error:  # Unlike at the load, requests may have used it up.
                log.warning("health checks do not compare results: %s", error)
                self._baselines[layer] = None

    def _measure_baseline(self, earlier: ProbeResult | None = None) -> ProbeResult | None:
        """Return a reproducible result of the probe; None if results cannot be compared."""
        try:
            first = _run_probe(self._engine)
            if earlier is not None and matches_baseline(first, earlier):
                return first
            second = _run_probe(self._engine)
        except StepRejected as error:
            if error.code == "out-of-memory":
                raise NoMemory(f"even the smallest step does not fit: {error.reason}") from error
            if error.code != "not-finite":
                raise ExecutorError(f"it cannot compute: {error.reason}") from error
            log.warning("health checks do not compare results: %s", error.reason)
            return None
        if not matches_baseline(first, second):
            log.warning("health checks do not compare results: this device is not deterministic")
            self.is_excused = True
            return None
        return second

    def run(self) -> Checked:
        """Run the probe. Wrong values delete the stage's offloaded KV, which may be wrong too.

        An error does not: CUDA raises one for all work after a fault, and so saves nothing more.
        """
        self.fault = self.fault or self._find_fault()
        already_reported = self._damage_reported
        if (files := self._engine.offload_files) is not None:
            if self.fault and not self._has_raised:
                files.delete()
            self._damage_reported = files.num_damaged
        return Checked(self.fault, self._damage_reported - already_reported, self._has_raised)

    def _find_fault(self) -> str:
        """Run the probe, and describe what is wrong. Returns an empty string if nothing is."""
        baseline = self._baselines[self._first_layer]
        try:
            result = _run_probe(self._engine)
        except Exception as error:  # noqa: BLE001 - a failing device may raise anything
            code = error.code if isinstance(error, StepRejected) else classify_step_error(error)
            # Neither is the device's fault: requests can use up the memory, and without a
            # baseline, the probe may never have been finite.
            if code == "out-of-memory" or (code == "not-finite" and baseline is None):
                return ""
            self._has_raised = code != "not-finite"
            return f"a test computation failed: {error}"[:MAX_FAULT_CHARACTERS]
        return (
            ""
            if matches_baseline(result, baseline)
            else "a test computation gave a different result"
        )


def _run_probe(engine: "Engine | EncoderEngine") -> ProbeResult:
    """Run the probe, and convert any hidden states to float32. Raises `StepRejected`."""
    match engine.probe():
        case (TokenWithLogprobs(token, logprobs),):
            return ProbeResult(token=token, logprobs=logprobs)
        case (Tensor(dtype="bf16"), bytes() | bytearray() | memoryview() as body):
            # A bfloat16 is the upper half of a float32.
            return ProbeResult((np.frombuffer(body, "<u2").astype("<u4") << 16).tobytes())
        case (Tensor(dtype=dtype), bytes() | bytearray() | memoryview() as body):
            values = np.frombuffer(body, "<f2" if dtype == "f16" else "<f4")
            return ProbeResult(values.astype("<f4").tobytes())
        case other:
            raise StepRejected("executor-failed", f"no token was sampled: {other}")
