"""What a plan assigns to one stage, which is a range of a model's layers on one device."""

from collections.abc import Hashable

import msgspec

from pxd.cluster.plans import ModelPlan, PipelinePlan, Plan, StagePlan, spares_as_pipelines
from pxd.units import format_layer_range


class Assignment(msgspec.Struct, frozen=True):
    """One stage of a pipeline."""

    model: ModelPlan
    pipeline: PipelinePlan
    stage: StagePlan

    @property
    def index(self) -> int:
        """The stage's index in its pipeline."""
        return self.pipeline.find_stage_index(self.stage.node, self.stage.device)

    @property
    def num_skipped_layers(self) -> int:
        """How many of its first layers the stage skips, because the previous stage runs them.

        Stages overlap when a pipeline was put together from layers that were already loaded.
        """
        if self.index == 0:
            return 0
        return self.pipeline.stages[self.index - 1].end - self.stage.start

    @property
    def load_key(self) -> Hashable:
        """What an executor loads. A stage can move to another pipeline if this stays the same."""
        model, stage = self.model, self.stage
        return model.name, model.variant_id, stage.device, stage.start, stage.end, stage.host_layers

    def __str__(self) -> str:
        return f"{self.model.name} {format_layer_range(self.stage.start, self.stage.end)}"


def list_assignments(plan: Plan, node: str) -> list[Assignment]:
    """Return what a plan has a node run, including the spares that no pipeline uses now."""
    return [
        Assignment(model, pipeline, stage)
        for model in plan.models
        for pipeline in (*model.all_pipelines, *spares_as_pipelines(model))
        for stage in pipeline.stages
        if stage.node == node
    ]
