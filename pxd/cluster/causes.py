"""Defines why a model does not serve, or takes no images. `pxd/views/causes.py` has the words."""

from typing import Annotated, Literal

import msgspec

from pxd.planning.model import Shortage
from pxd.wire import Count, Name, Reason

MAX_SOFTWARE = 64
MAX_NAMED = 16
"""How many models, pipelines, or stages of a pipeline a cause names."""

StageCondition = Literal[
    "dead",
    "left",
    "drained",
    "failed",
    "restarting",
    "relinking",
    "planned",
    "loading",
    "testing",
    "ready",
]
"""The worst first. The first three are those of the stage's node; it is `drained` by force."""


class StageStatus(msgspec.Struct, frozen=True, array_like=True):
    """Layers [start, end) on one device. `machine` is its node's name, empty if that is unknown."""

    state: StageCondition
    machine: Annotated[str, msgspec.Meta(max_length=64)]
    start: Count
    end: Count
    progress: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
    detail: Reason = ""
    """What the stage reports."""
    self_test: bool = False
    """Whether it has `failed` in the self-test of the pipeline that it begins."""


class Support(msgspec.Struct, frozen=True, array_like=True, order=True):
    """Whether the nodes whose records name `software` run a model."""

    software: Annotated[str, msgspec.Meta(max_length=64)]
    problem: Literal["", "text-only", "refused", "other-cuts", "no-answer"] = ""
    """Their executor runs `text-only`, has `refused` the model, or allows only `other-cuts` than
    those of other nodes. With `no-answer`, they could not describe it, and are asked again."""
    detail: Reason = ""
    """What the executor or the failed call said."""

    @property
    def runs(self) -> bool:
        return self.problem in ("", "text-only")


Supports = Annotated[tuple[Support, ...], msgspec.Meta(max_length=MAX_SOFTWARE)]
Stages = Annotated[tuple[StageStatus, ...], msgspec.Meta(max_length=MAX_NAMED)]

CauseCode = Literal[
    # These pass by themselves. The leader is `planning` or `describing`; the model waits for its
    # `turn` after `models`, or for their `unload`; it is being `replaced` by them.
    "planning",
    "describing",
    "turn",
    "unload",
    "replaced",
    # The `pipelines` are not ready.
    "stages",
    # There is a `shortage`. A `crowded` model would fit without `models`; a model on demand
    # has no `shortage` then, and these are the pinned ones.
    "no-executor",
    "no-memory",
    "crowded",
    # No node runs it, for the reasons in `support`; or its plan had the flaw in `detail`.
    "unsupported",
    "bad-plan",
    # Why it takes no images.
    "text-model",
    "vision-off",
    "vision-no-memory",
    "vision-not-fetched",
    "vision-refused",
]
NO_MEMORY: frozenset[CauseCode] = frozenset({"no-executor", "no-memory", "crowded"})


class Cause(msgspec.Struct, frozen=True, omit_defaults=True):
    """A code with its arguments."""

    code: CauseCode
    models: Annotated[tuple[Name, ...], msgspec.Meta(max_length=MAX_NAMED)] = ()
    shortage: Shortage | None = None
    support: Supports = ()
    pipelines: Annotated[tuple[Stages, ...], msgspec.Meta(max_length=MAX_NAMED)] = ()
    """The stages of each that are not ready."""
    detail: Reason = ""
    """What an executor or a library said. It is shown, and never compared."""
