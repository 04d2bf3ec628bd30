"""Describes the failure of an engine as data, which records and plans carry to all nodes.

`pxd/serving/pipeline/failure_handler.py` creates these values, and `pxd/views/engine_failures.py`
turns them into sentences.
"""

from typing import Annotated, Literal

import msgspec

from pxd.bounds import Count, MachineName
from pxd.cluster.model_entry import Revision
from pxd.model_options import ModelOptions

MAX_FAILURE_DETAIL = 500

FailureKind = Literal[
    "crashed",  # The process has ended by a fault of its own, such as a failed assertion.
    "killed",  # A person or the operating system has ended the process.
    "hung",  # The process stopped replying, so pxd has killed it.
    "out-of-memory",
    "not-finite",  # A step gave NaN or infinity.
    "health-check",  # A test computation no longer gives the result that it gave at load.
    "refused",  # The engine would compute this model wrongly, and says so.
    "error",  # Any other error of a load or a step.
    "decode-mismatch",  # Decoding differs from prefill.
]
MEMORY_FAILURES: tuple[FailureKind, ...] = ("out-of-memory", "killed")
"""More free memory may end these, as the system mostly kills a process for lack of it."""


class EngineFailure(msgspec.Struct, frozen=True, array_like=True):
    """What has happened to the engine that ran layers [start, end) of a model on a machine."""

    kind: FailureKind
    machine: MachineName
    engine: Annotated[str, msgspec.Meta(max_length=32)]
    """The kind of executor, such as "mlx"."""
    start: Count
    end: Count
    detail: Annotated[str, msgspec.Meta(max_length=MAX_FAILURE_DETAIL)] = ""
    """How the process ended, or what the engine said. It is shown, and never compared."""


class LoadOrder(msgspec.Struct, frozen=True, array_like=True):
    """What the owner had asked for when a load failed.

    A failure says nothing about other files or options, and an owner who pins the model again wants
    another try. `SettingsTable.supersedes` tells whether one of those has happened since.
    """

    revision: Revision = ""
    options: ModelOptions = ModelOptions()
    pin_stamp: Count = 0
    """The stamp of the command that pinned the model; 0 if it was loaded on demand."""
    checks_decoding: bool = True
