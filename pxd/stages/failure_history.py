"""Decides how and when a node loads a model again after its engine has failed, or gives it up.

`FailureHistory` is a state machine without I/O or a clock. Times are in seconds. It keeps two
counts, and `MAX_FAILURES` in either one quarantines the model on this node:

- The *machine's failures*: failed loads, and the verdicts against it (`pxd.pipeline.blame`). They
  count while they are consecutive, since a large model takes minutes to load, and a limit per
  minute would never be reached. Each makes the pause longer, as in Kubernetes' CrashLoopBackOff.
- The *failed prompts*: the different prompts that have failed alone since a request has completed.

    count        1     2    3    4  │   5     6     7    8 and later
    pause      0.2 s  2 s  5 s 10 s │ 1 min 5 min 15 min   1 h
                 the stage restarts │ the model is quarantined on this node

When a quarantine ends, the counts stay, so one more failure begins the next one.

A quarantine begins before `MAX_FAILURES` if another load would be of no use: after a refusal, NaN
or wrong decoding with no fallback left, a repeated failure of the health check, or a hang at load
during a switch of models. `pxd resume`, a new pin, and other files or options clear the counts.

A lack of memory leads to no fallback. The fallbacks are undone when none is left and at a
quarantine, except for the fast paths that broke their own validation.

Invariants (`tests/stages/test_failure_history.py`):

- No prompt that always fails causes a quarantine by itself, and none changes how the model loads.
- Loads that keep failing end in a quarantine, but not before the last resort has been tried.
"""

import math
from collections import defaultdict
from typing import NamedTuple

from msgspec.structs import replace

from pxd.cluster.engine_failure import MEMORY_FAILURES, EngineFailure, FailureKind, LoadOrder
from pxd.cluster.plans import ModelPlan, StagePlan
from pxd.cluster.records import Device
from pxd.cluster.reports import FastPath
from pxd.executors.protocol import ProbeResult
from pxd.pipeline.blame import STABLE_AFTER_S
from pxd.stages import failure_events as events
from pxd.stages.failure_events import Load
from pxd.stages.fallbacks import Fallbacks

MAX_FAILURES = 5
"""More would leave room for further fallbacks, but every load may keep a household without a model
for minutes."""
PAUSES_S = (0.2, 2.0, 5.0, 10.0, 60.0, 300.0, 900.0, 3600.0)
"""The pause at each count. The last one repeats."""
MIN_FREED_SHARE = 1 / 32
"""The share of a device's memory that must become free to end a quarantine for lack of memory.
Other programs' use varies by less than that all the time."""
CHECK_MEMORY_S = 3600.0
"""A health check that fails this soon after another counts as a repetition."""
_REPEATABLE: tuple[FailureKind, ...] = ("refused", "not-finite", "decode-mismatch")
"""The same load would only fail in the same way."""


class Decision(NamedTuple):
    """When the model's stages may load again, and whether it is quarantined until then."""

    load_at: float
    is_quarantined: bool


class Blame(NamedTuple):
    """The failure that a quarantine reports."""

    failure: EngineFailure
    order: LoadOrder
    device: int


def identify_variant(model: ModelPlan) -> str:
    """Return the id of a model's variant, without its vision encoder. The planner adds that where
    there is memory, so a quarantine that moves the model could otherwise end itself."""
    return replace(model.variant, vision=False).make_id(model.spec.revision)


class FailureHistory:
    """All that one node remembers of the failures of one variant of a model."""

    def __init__(self, model: ModelPlan, disabled: tuple[FastPath, ...] = ()) -> None:
        """The `disabled` fast paths are always left out."""
        self.variant_id = identify_variant(model)
        self._kv_bits = model.variant.kv_bits
        self._disabled = disabled
        self.fallbacks = Fallbacks()
        self.downgrade: EngineFailure | None = None
        """Why plans must not count on the preferred executor. It outlasts the stage that failed."""
        self._baselines: dict[tuple[int, tuple[int, int]], events.Loaded] = {}
        """By device and layers, the last load whose probe had a result."""
        self._has_failed_check = False
        self._failed_check_at = -math.inf  # of the last one that no request explains
        self._failed_prompts = defaultdict[int, set[int]](set)  # by device
        self.blame: Blame | None = None
        self._load_at = -math.inf
        self._is_pause_a_quarantine = False
        self._min_free_share = math.inf  # of the blamed device, during this pause
        self._end_series()

    def _end_series(self) -> None:
        self.num_failures = 0
        self._ready_since: float | None = None
        self._code_failure: EngineFailure | None = None  # the last that a fallback might avoid
        self._is_at_last_resort = False
        self._has_tried_everything = False

    def decide(self, now: float) -> Decision:
        return Decision(self._load_at, self._is_pause_a_quarantine and now < self._load_at)

    def plan_load(self, model: ModelPlan, stage: StagePlan, device: Device) -> Load:
        """Return how a stage would load now."""
        return Load(
            selection=self.fallbacks.select(model, device, self._disabled),
            usual=Fallbacks().select(model, device, self._disabled),
            device=stage.device,
            layers=(stage.start, stage.end),
            num_earlier_failures=self.num_failures,
            is_last_resort=self._is_at_last_resort,
            host_layers=stage.host_layers,
        )

    def has_had_baseline(self, load: Load) -> bool:
        """Whether the probe of these layers has worked on this device, with any executor."""
        return (load.device, load.layers) in self._baselines

    def get_required_baseline(self, load: Load) -> ProbeResult | None:
        """Return what the probe must give after a failed health check. A new process's own baseline
        would prove nothing, because a faulty device may agree with itself."""
        earlier = self._baselines.get((load.device, load.layers))
        if earlier is None or not self._has_failed_check:
            return None
        is_same_code = earlier.load.selection.code_path_key == load.selection.code_path_key
        # Experts in RAM run on the CPU, which rounds differently.
        is_same_placement = earlier.load.host_layers == load.host_layers
        return earlier.baseline if is_same_code and is_same_placement else None

    def handle(self, event: events.Event, now: float) -> Decision:
        """Take an event, and return what follows."""
        is_quarantined = self.decide(now).is_quarantined
        match event:
            case events.Superseded():
                self._on_superseded(event)
            case events.MemoryObserved():
                self._on_memory(event, now)
            case _ if is_quarantined:
                pass  # Stages that were still loading or serving change nothing.
            case events.Loaded():
                self._on_loaded(event)
            case events.LoadFailed():
                self._on_load_failed(event, now)
            case events.GpuMissing():
                self._on_gpu_missing(event)
            case events.StepFailed():
                self._on_step_failed(event, now)
            case events.MachineFailed():
                self._on_machine_failed(event, now)
            case events.RequestCompleted():
                self._failed_prompts.pop(event.device, None)
            case events.StagesObserved():
                self._on_stages(event, now)
            case events.FallbackDoesNotFit() if self.blame:
                self._count(now, is_final=True)
        return self.decide(now)

    def _on_loaded(self, event: events.Loaded) -> None:
        if event.baseline is not None:
            self._baselines[event.load.device, event.load.layers] = event
        if event.load.selection.has_fallback and self.fallbacks.avoided_executor is None:
            self.downgrade = None

    def _on_load_failed(self, event: events.LoadFailed, now: float) -> None:
        load = event.load
        failure = event.failure
        self._note_blame(event)
        if event.is_switch and failure.kind == "hung":
            # Each further load would leave the household without a model for a whole timeout.
            self._count(now, load, is_final=True)
            return
        is_final = False
        if failure.kind not in MEMORY_FAILURES:  # A fallback seldom needs less memory.
            self._code_failure = failure
            self._has_tried_everything |= load.is_last_resort
            fallbacks = None
            if not self._has_tried_everything:
                fallbacks = self.fallbacks.with_next(
                    load.selection, event.suspects, event.cause, failure
                )
            self._fall_back(fallbacks or self.fallbacks.undo(), failure)
            is_final = fallbacks is None and failure.kind in _REPEATABLE
            self._has_tried_everything |= is_final
        if failure.kind == "health-check":
            is_final = self._is_check_repeated(now) and self.fallbacks.avoided_executor is None

        is_last_chance = load.num_earlier_failures + 1 >= MAX_FAILURES - 1
        has_last_resort = not (is_final or load.is_last_resort or self._has_tried_everything)
        if is_last_chance and has_last_resort and (cause := self._code_failure):
            self._fall_back(self.fallbacks.with_all(load.usual, cause, self._kv_bits), cause)
            self._is_at_last_resort = True
            self._count(now, load, is_spared=True)
        else:
            self._count(now, load, is_final=is_final)

    def _on_gpu_missing(self, event: events.GpuMissing) -> None:
        """Try the next executor. Without one, the GPU is at fault, and not the model: a quarantine
        would keep that from the node's other devices too."""
        fallbacks = self.fallbacks.with_next(event.load.selection, (), "load", event.failure)
        self._fall_back(fallbacks or self.fallbacks.undo(), event.failure)
        if fallbacks is None:
            self._end_series()

    def _on_step_failed(self, event: events.StepFailed, now: float) -> None:
        self._has_failed_check |= event.failure.kind == "health-check"
        prompts = self._failed_prompts[event.load.device]
        if event.prompt_id is None or event.prompt_id in prompts:
            return
        prompts.add(event.prompt_id)
        if len(prompts) >= MAX_FAILURES:
            self.blame = Blame(event.failure, event.order, event.load.device)
            self._pause(len(prompts), now)

    def _on_machine_failed(self, event: events.MachineFailed, now: float) -> None:
        self._note_blame(event)
        is_final = event.failure.kind == "health-check" and self._is_check_repeated(now)
        self._count(now, event.load, is_final=is_final)

    def _is_check_repeated(self, now: float) -> bool:
        """Note a failed health check. A device that computes wrongly gives wrong answers until the
        next check finds it, so it gets only one restart, even if it then works for a while."""
        is_repeated = now < self._failed_check_at + CHECK_MEMORY_S
        self._has_failed_check = True
        self._failed_check_at = now
        return is_repeated

    def _note_blame(self, event: events.LoadFailed | events.MachineFailed) -> None:
        # A fallback's failure may be its own, and would hide why it was needed.
        if self.blame and self.num_failures and event.load.selection.uses_fallback:
            self.blame = self.blame._replace(order=event.order)
        else:
            self.blame = Blame(event.failure, event.order, event.load.device)

    def _fall_back(self, fallbacks: Fallbacks, failure: EngineFailure) -> None:
        if fallbacks.avoided_executor and not self.fallbacks.avoided_executor:
            self.downgrade = failure
        self.fallbacks = fallbacks

    def _count(
        self,
        now: float,
        load: Load | None = None,
        *,
        is_final: bool = False,
        is_spared: bool = False,
    ) -> None:
        """Count a failure of the machine. If it `is_final`, the quarantine begins at any count, and
        if it `is_spared`, at none."""
        if load is None or self.num_failures <= load.num_earlier_failures:
            self.num_failures += 1
        if is_final:
            self.num_failures = max(self.num_failures, MAX_FAILURES)
        self._ready_since = None
        self._pause(MAX_FAILURES - 1 if is_spared else self.num_failures, now)
        if self._is_pause_a_quarantine:
            # The fallbacks have not helped. A downgrade could also keep the next try out of plans.
            self.fallbacks = self.fallbacks.undo()
            self.downgrade = self._code_failure = None
            self._is_at_last_resort = False

    def _pause(self, count: int, now: float) -> None:
        self._load_at = now + PAUSES_S[min(count, len(PAUSES_S)) - 1]
        self._is_pause_a_quarantine = count >= MAX_FAILURES
        self._min_free_share = math.inf

    def _on_stages(self, event: events.StagesObserved, now: float) -> None:
        """End the series if the model has been ready for long, or until it was unloaded, as a model
        on demand may never stay that long."""
        if not all(event.are_ready):
            self._ready_since = None
        elif self._ready_since is None:
            self._ready_since = now if event.are_ready else None
        elif not event.are_ready or now >= self._ready_since + STABLE_AFTER_S:
            self._end_series()

    def _on_memory(self, event: events.MemoryObserved, now: float) -> None:
        """End a quarantine for lack of memory once memory is freed, which allows one more load."""
        blame = self.blame
        if not blame or blame.failure.kind not in MEMORY_FAILURES:
            return
        if blame.device < len(event.free_shares):
            free_share = event.free_shares[blame.device]
            self._min_free_share = min(self._min_free_share, free_share)
            if free_share > self._min_free_share + MIN_FREED_SHARE:
                self._load_at = min(self._load_at, now)

    def _on_superseded(self, event: events.Superseded) -> None:
        self._end_series()
        self._failed_prompts.clear()
        self._has_failed_check = False
        self.blame = None
        self._load_at = -math.inf
        if not event.has_stages:
            self.fallbacks = self.fallbacks._replace(avoided_executor=None)
            self.downgrade = None
