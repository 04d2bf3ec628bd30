"""Defines what `reconcile` gets and what it returns. Times are in seconds, on any one clock."""

import math
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field

import msgspec

from pxd.cluster.demand import ModelUse
from pxd.cluster.model_entry import Revision
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plans import Baseline, ModelPlan, Plan
from pxd.cluster.records import ModelChoice
from pxd.control.inputs import OffersKey
from pxd.planning.model import Placement
from pxd.wire import ModelOptions, Name


class SpecQuery(msgspec.Struct, frozen=True):
    """Asks a node with that `software` to describe a model."""

    model: Name
    software: Name
    options: ModelOptions
    revision: Revision


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster as its leader sees it."""

    leader: str
    term: int
    """The leader's term of office, which is part of its plans' epochs."""
    members: Members
    plan: Plan | None = None
    """The plan in force, which may be another leader's."""
    saved_baselines: Mapping[str, Baseline] = {}
    """The baselines from before the leader's restart. They count while there is no `plan`."""
    diverged_plans: tuple[Plan, ...] = ()
    """The plans of members that have just come back, from a partition or from sleep."""
    dismissed: frozenset[str] = frozenset()
    """The machines that will not return, as the owner has had them forgotten or kicked."""
    choice: ModelChoice
    """The pinned models: those that the owner chose to keep loaded."""
    settings: SettingsTable = SettingsTable()
    uses: Mapping[str, ModelUse] = {}
    """The running and waiting requests of each model, by its name."""
    specs: Mapping[SpecQuery, ModelSpec] = {}
    """The answers so far to `Decision.queries`."""

    @property
    def models(self) -> tuple[ModelPlan, ...]:
        """The models of the plan in force."""
        return self.plan.models if self.plan else ()

    @property
    def baselines(self) -> Mapping[str, Baseline]:
        return self.plan.baselines if self.plan else self.saved_baselines

    def served_context(self, name: str) -> int:
        return self.baselines[name].context if name in self.baselines else 0

    def model(self, name: str) -> ModelPlan | None:
        return self.plan.model(name) if self.plan else None

    def usage_of(self, name: str) -> ModelUse:
        return self.uses.get(name, ModelUse())


class FullReplan(msgspec.Struct, frozen=True):
    """The nodes for which a model was last planned from scratch."""

    offers_key: OffersKey
    memory: Mapping[str, int]
    """The fewest bytes that each device has offered since then."""
    max_other_models: int
    """The most other models that have been loaded at once since then."""
    lost: tuple[Placement, ...] = ()
    """The pipelines that lost a node since then. What took over was chosen in a hurry."""


@dataclass
class ReconcilerState:
    """What the leader keeps between two calls. A new leader starts without any, and loses nothing
    but time."""

    timer_starts: dict[Hashable, float] = field(default_factory=dict)
    """When each condition that `Timers` tracks began to hold."""
    placements: dict[str, tuple[Placement, ...]] = field(default_factory=dict)
    """Where models last ran. Those nodes have the files and the KV for a load on demand."""
    full_replans: dict[str, FullReplan] = field(default_factory=dict)


class Decision(msgspec.Struct, frozen=True):
    plan: Plan | None
    """The plan to publish; None if the one in force stays."""
    state: ReconcilerState
    wake_at: float = math.inf
    """When to reconcile again if nothing changes."""
    queries: frozenset[SpecQuery] = frozenset()
    """The descriptions to get, or to keep. All others may be forgotten."""
