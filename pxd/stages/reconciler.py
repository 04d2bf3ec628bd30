"""Decides which stages of a node start, stay, resize and end, so that they follow the plan.

A new plan often gives one model's memory to another, and loading before that memory is free would
exhaust a machine that is nearly full. A stage whose layers are unchanged needs no load, even if it
now belongs to another pipeline.

Invariants (`tests/stages/test_histories.py`):

- No stage starts or grows while another is ending, or while a KV cache has yet to shrink.
  `StageLife` says which caches are waited for, and how long.
- Once plans stop changing, the stages are those of the last one.
"""

import logging
import math
from typing import Literal, NamedTuple

from msgspec.structs import replace

from pxd.cluster.plans import ModelPlan, Plan
from pxd.cluster.records import NodeRecord
from pxd.stages.assignment import Assignment, list_assignments
from pxd.stages.early_stages import is_undecided, list_early_assignments
from pxd.stages.stage_life import StageLife

log = logging.getLogger(__name__)

StageKey = tuple[str, int]
"""A pipeline id and a device index."""


class Action(NamedTuple):
    """Says that a stage is to stop or start, or that its assignment has just got another pipeline
    ("bind") or another KV budget ("resize")."""

    kind: Literal["stop", "bind", "resize", "start"]
    life: StageLife


class StageReconciler:
    """Call `reconcile` when the plan or the drain has changed, when a stage has freed memory, and
    at `next_deadline`. Carry out its actions in their order."""

    def __init__(self) -> None:
        self.stages: dict[StageKey, StageLife] = {}
        self.ending: set[StageLife] = set()
        """The stopped stages whose processes may still run, until `on_ended`."""
        self.early_models: list[ModelPlan] = []
        """The models whose spares are early stages; see `early_stages.py`."""
        self.next_deadline = math.inf

    @property
    def is_within_budget(self) -> bool:
        """Whether the stages hold no more memory than the last plan gives them."""
        return not self.ending and not any(life.is_over_budget for life in self.stages.values())

    def on_ended(self, life: StageLife) -> None:
        self.ending.discard(life)

    def reconcile(self, plan: Plan | None, record: NodeRecord, now: float) -> list[Action]:
        """Return what can be done now to follow `plan` on the node with this `record`."""
        assignments = self._list_wanted(plan, record)
        wanted = {(each.pipeline.id, each.stage.device): each for each in assignments}
        # First free memory, because the plan gives it to other stages.
        actions = self._reassign(wanted)
        for key, life in self.stages.items():
            if wanted[key].stage.kv_bytes < life.assignment.stage.kv_bytes:
                life.resize(wanted[key].stage, now)
                actions.append(Action("resize", life))

        missing = [key for key in wanted if key not in self.stages]
        growing = [
            key for key, life in self.stages.items() if life.assignment.stage != wanted[key].stage
        ]
        self.next_deadline = math.inf
        if self.ending or not (missing or growing) or self._must_await_shrinking(now):
            return actions

        # Then hand it out.
        for key in growing:
            self.stages[key].resize(wanted[key].stage, now)
            actions.append(Action("resize", self.stages[key]))
        for key in missing:
            self.stages[key] = StageLife(wanted[key])
            actions.append(Action("start", self.stages[key]))
        return actions

    def _list_wanted(self, plan: Plan | None, record: NodeRecord) -> list[Assignment]:
        # A forced drain does not wait for a new plan: the leader may be busy or out of reach.
        is_forced = record.drain == "forced"
        planned = list_assignments(plan, record.id) if plan and not is_forced else []
        # A plan does not count the memory of early stages, so they end once it has any stage here.
        early = () if planned or is_forced else self.early_models
        self.early_models = [model for model in early if is_undecided(plan, record.id, model.name)]
        return planned or list_early_assignments(self.early_models)

    def _reassign(self, wanted: dict[StageKey, Assignment]) -> list[Action]:
        """Move stages to new pipelines that need the same layers, and stop the unused ones."""
        unused = [
            self.stages.pop(key)
            for key, life in list(self.stages.items())
            if key not in wanted or life.assignment.load_key != wanted[key].load_key
        ]
        moves = []
        for key, assignment in wanted.items():
            same = (life for life in unused if life.assignment.load_key == assignment.load_key)
            if key not in self.stages and (life := next(same, None)):
                unused.remove(life)
                life.assignment = replace(assignment, stage=life.assignment.stage)
                self.stages[key] = life
                moves.append(Action("bind", life))
        self.ending.update(unused)
        return [*(Action("stop", life) for life in unused), *moves]

    def _must_await_shrinking(self, now: float) -> bool:
        deadlines = [life.shrink_deadline for life in self.stages.values() if life.is_over_budget]
        if now < max(deadlines, default=now):
            self.next_deadline = max(deadlines)
        elif deadlines:
            log.warning("a KV cache has not shrunk in time; continuing anyway")
        return self.next_deadline < math.inf
