"""Determines whether a model is serving, or why not: for the leader, requests and the status."""

from collections.abc import Mapping
from typing import Literal

import msgspec

from pxd.cluster.causes import MAX_NAMED, NO_MEMORY, Cause
from pxd.cluster.pipeline_status import Members, PipelineStatus, pipeline_status
from pxd.cluster.plans import ModelPlan, Plan

ModelState = Literal[
    "serving", "loading", "waiting", "interrupted", "no_memory", "failed", "stopping"
]
"""A `waiting` model has no pipeline yet, and will get one. An `interrupted` one has lost a node of
each pipeline, and waits for a new plan. A `stopping` one takes no new requests."""


class ModelStatus(msgspec.Struct, frozen=True):
    state: ModelState
    cause: Cause | None = None
    """Why it does not serve. If it does, why only its retiring pipelines do."""
    pipelines: Mapping[str, PipelineStatus] = {}
    """By id, in the order of `ModelPlan.all_pipelines`."""

    @property
    def ready(self) -> list[str]:
        """The ids of the pipelines that can run requests."""
        return [id for id, pipeline in self.pipelines.items() if pipeline.ready]

    @property
    def is_coming(self) -> bool:
        """Whether it is on its way to serving, and nothing has gone wrong."""
        return self.state in ("loading", "waiting")


def model_status(model: ModelPlan, members: Members) -> ModelStatus:
    """Return the status of a model of the plan in force."""
    pipelines = {
        pipeline.id: pipeline_status(pipeline, members) for pipeline in model.all_pipelines
    }
    statuses = pipelines.values()
    if model.state == "stopped":
        return ModelStatus("stopping", None, pipelines)
    if any(status.ready for status in statuses):
        return ModelStatus("serving", model.cause, pipelines)
    if not model.pipelines and model.cause is not None:
        state = _state_for(model.cause)
        if state == "waiting" and pipelines:
            state = "interrupted"
        return ModelStatus(state, model.cause, pipelines)
    cause = Cause("stages", pipelines=tuple(status.unready for status in statuses)[:MAX_NAMED])
    if not all(pipelines[pipeline.id].is_broken for pipeline in model.pipelines):
        return ModelStatus("loading", cause, pipelines)
    if all(status.has_failed and not status.lost for status in statuses):
        return ModelStatus("failed", cause, pipelines)
    return ModelStatus("interrupted", cause, pipelines)


def unplanned_status(name: str, plan: Plan | None) -> ModelStatus:
    """Return the status of a model that is wanted, and that the plan in force does not have."""
    cause = (plan.pending.get(name) if plan else None) or Cause("planning")
    return ModelStatus(_state_for(cause), cause)


def _state_for(cause: Cause) -> ModelState:
    if cause.code in NO_MEMORY:
        return "no_memory"
    return "failed" if cause.code in ("stages", "unsupported", "bad-plan") else "waiting"
