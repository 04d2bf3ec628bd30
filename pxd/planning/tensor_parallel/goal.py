"""Defines what the choice of TP groups depends on, and its result.

A TP (tensor-parallel) group is several devices, its ranks, that run one stage together. They
all-reduce over a collective: a native backend such as NCCL or, if that is not possible, TLS.
"""

from typing import Annotated, Literal

import msgspec

from pxd.planning.model import MAX_REFUSAL, NodeId
from pxd.planning.result import ReplanInputs
from pxd.planning.tensor_parallel.groups import Group
from pxd.wire import MAX_RANKS, CollectiveKind, Count

MAX_FAILURES = 16
Detail = Annotated[str, msgspec.Meta(max_length=MAX_REFUSAL)]
Ids = Annotated[tuple[NodeId, ...], msgspec.Meta(max_length=MAX_RANKS)]

NoGroupCode = Literal[
    "loading",  # Temporary: stages are loading.
    "busy",  # Temporary: requests are running.
    "unsharded",  # The executor cannot shard the model; `detail` may say why.
    "indirect",  # The two `nodes` have no direct link.
    "wireless",  # The link between the two `nodes` is Wi-Fi.
    "failed",  # The group has failed, for the reason in `detail`.
    "tp-heads",  # The heads cannot be divided among `ranks` devices, but could among `count`.
    "tp-devices",  # `--tp` asks for `ranks` devices, and `nodes` have only `count`.
    "tp-unlike",  # The devices are not compatible with each other.
    "tp-memory",  # The model does not fit into the groups.
    "tp-layers",  # The model does not fit the groups' `--layers`.
]


class NoGroupReason(msgspec.Struct, frozen=True, omit_defaults=True):
    """Why devices are in no group: a code with its arguments. `pxd/views/groups.py` words it."""

    code: NoGroupCode
    nodes: Ids = ()
    ranks: Count = 0
    count: Count = 0
    detail: Detail = ""


class GroupFailure(msgspec.Struct, frozen=True):
    """Records how many `times` a group of `devices` (sorted ids) has failed with a collective.

    `expired` is set once the backoff is over and the group may be tried again.
    """

    devices: Ids
    collective: CollectiveKind
    detail: Detail
    times: Count = 1
    expired: bool = False


class TpConstraints(msgspec.Struct, frozen=True, kw_only=True):
    """What limits the choice of TP groups: running work, and earlier failures."""

    wait_reason: Literal["loading", "busy"] | None = None
    """Set while regrouping must wait, because stages are loading or requests are running."""
    failures: tuple[GroupFailure, ...] = ()
    tls_only_devices: frozenset[str] = frozenset()
    """The offers whose groups use TLS, even on a trusted link."""

    @property
    def blocking_failures(self) -> list[GroupFailure]:
        """The groups that did not even work over TLS, and are not to be tried again yet."""
        return [
            failure
            for failure in self.failures
            if failure.collective == "tls" and not failure.expired
        ]

    @property
    def why_failed(self) -> NoGroupReason | None:
        return (
            NoGroupReason("failed", detail=self.blocking_failures[-1].detail)
            if self.blocking_failures
            else None
        )

    def has_failed(self, group: Group) -> bool:
        devices = tuple(sorted(group.device_ids))
        return any(failure.devices == devices for failure in self.blocking_failures)


class GroupingChoice(msgspec.Struct, frozen=True):
    """The planner's inputs with groups and context filled in, and why any device is ungrouped."""

    replan_inputs: ReplanInputs
    why_no_group: NoGroupReason | None = None
