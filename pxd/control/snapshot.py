"""Defines what `reconcile` gets and what it returns. Times are in seconds, on any one clock."""

import math
from collections.abc import Hashable, Mapping

import msgspec

from pxd.bounds import Name
from pxd.cluster.demand import ModelUse
from pxd.cluster.model_choice import ModelChoice
from pxd.cluster.model_entry import Revision
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plans import ModelPlan, Plan, PreferredPlacement
from pxd.model_options import ModelOptions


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
    preferred: Mapping[str, PreferredPlacement] = {}
    """The saved placements, by model. `reconcile` replaces them with those of the plan."""
    diverged_plans: tuple[Plan, ...] = ()
    """The plans of members that have just come back, from a partition or from sleep."""
    dismissed: frozenset[str] = frozenset()
    """The machines that will not return, as the owner has had them forgotten or kicked."""
    departed: frozenset[str] = frozenset()
    """The machines that were seen to stop or die. Other absent ones may be booting."""
    refusing: frozenset[str] = frozenset()
    """The absent machines whose ports refuse connections, however long ago they fell silent."""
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

    def served_context(self, name: str) -> int:
        return self.preferred[name].context if name in self.preferred else 0

    def model(self, name: str) -> ModelPlan | None:
        return self.plan.model(name) if self.plan else None

    def usage_of(self, name: str) -> ModelUse:
        return self.uses.get(name, ModelUse())


ReconcilerState = dict[Hashable, float]
"""When each condition that `Timers` tracks began to hold. A new leader loses nothing but time."""


class Decision(msgspec.Struct, frozen=True):
    plan: Plan | None
    """The plan to publish; None if the one in force stays."""
    state: ReconcilerState
    wake_at: float = math.inf
    """When to reconcile again if nothing changes."""
    queries: frozenset[SpecQuery] = frozenset()
    """The descriptions to get, or to keep. All others may be forgotten."""
