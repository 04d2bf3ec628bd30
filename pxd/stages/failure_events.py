"""The events that `FailureHistory` takes: what has happened to a model's engines on one node."""

from collections.abc import Sequence
from typing import NamedTuple

from pxd.cluster.engine_failure import EngineFailure, LoadOrder
from pxd.cluster.reports import FailureCause
from pxd.executors.protocol import ProbeResult
from pxd.stages.fallbacks import Selection


class Load(NamedTuple):
    """One load of a stage, as `FailureHistory.plan_load` has chosen it."""

    selection: Selection
    usual: Selection
    """What it would be without fallbacks."""
    device: int
    layers: tuple[int, int]
    num_earlier_failures: int
    """The stages of several devices load together, and their failures count as one."""
    is_last_resort: bool
    host_layers: int


class Loaded(NamedTuple):
    """A stage has passed the checks of its load. `baseline` is the result of its probe."""

    load: Load
    baseline: ProbeResult | None


class LoadFailed(NamedTuple):
    """A load, one of its checks or a step of the self-test has failed."""

    load: Load
    failure: EngineFailure
    order: LoadOrder
    suspects: tuple[str, ...] = ()
    """The fast paths that may be to blame."""
    cause: FailureCause = "load"
    is_switch: bool = False
    """Whether the model replaces others, which cannot serve while it loads."""


class GpuMissing(NamedTuple):
    """A load has not found its GPU."""

    load: Load
    failure: EngineFailure


class StepFailed(NamedTuple):
    """An engine has failed, and the verdict is that requests are at fault."""

    load: Load
    failure: EngineFailure
    order: LoadOrder
    prompt_id: int | None
    """Identifies the prompt that has failed alone; None if others may be the cause."""


class MachineFailed(NamedTuple):
    """A loaded engine has failed, and the verdict is that the machine is at fault."""

    load: Load
    failure: EngineFailure
    order: LoadOrder


class RequestCompleted(NamedTuple):
    """A client's request has got its output through the stage on `device`."""

    device: int


class StagesObserved(NamedTuple):
    """Whether each of the model's stages on this node is ready. It comes about once a second."""

    are_ready: Sequence[bool]


class MemoryObserved(NamedTuple):
    """The share of each device's memory that neither other programs nor other models take."""

    free_shares: Sequence[float]


class FallbackDoesNotFit(NamedTuple):
    """The leader finds no room for the model with the executor of its `Downgrade`."""


class Superseded(NamedTuple):
    """The owner has pinned the model again or changed its settings, and so wants another try."""

    has_stages: bool


Event = (
    Loaded
    | LoadFailed
    | GpuMissing
    | StepFailed
    | MachineFailed
    | RequestCompleted
    | StagesObserved
    | MemoryObserved
    | FallbackDoesNotFit
    | Superseded
)
