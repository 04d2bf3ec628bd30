"""Exports the cluster's state, so that `pxd plan` can call `predict` in the CLI."""

import msgspec

from pxd.admin.status.speeds import collect_pipeline_speeds
from pxd.api_types.status import SpeedMetrics
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.records import FormerMember
from pxd.control.snapshot import Snapshot
from pxd.planning.model import Placement
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.unloaded_context import UnloadedContexts
from pxd.store.stored import stored_models


class Planning(msgspec.Struct, frozen=True):
    idle: Snapshot
    model: str = ""
    """The model that was asked about; empty unless the cluster knows its `spec`."""
    spec: ModelSpec = ModelSpec()
    measured: list[tuple[Placement, SpeedMetrics | None]] = []
    """The model's pipelines, with their speeds if they have any."""
    absent: list[FormerMember] = []
    """They count when files are chosen. The digests of their addresses are left out."""


async def export_planning(cluster: Cluster, sizes: UnloadedContexts, name: str) -> Planning | None:
    """Export the model `name`, or without a name any planned one. None if there is no plan yet."""
    idle = cluster.idle_snapshot()
    # Every key may read this, so it has no system prompts or variants.
    options = {model: values.options for model, values in idle.settings.models.items()}
    settings = msgspec.structs.replace(idle.settings.with_options(options), aliases=())
    idle = msgspec.structs.replace(idle, settings=settings)
    absent = [msgspec.structs.replace(former, machine="") for former in cluster.absent]
    for model in sorted(idle.models, key=lambda model: bool(model.encoder)):
        if model.spec.is_known and name in ("", model.name):
            speeds = (line.measured for line in collect_pipeline_speeds(model, cluster.members))
            measured = list(zip(model.placements, speeds, strict=True))
            return Planning(idle, model.name, model.spec, measured, absent)
    kv_bits = cluster.options_of(name).kv_bits
    for stored in stored_models(cluster.live_records(), cluster.model_settings):
        if stored.name == name and (spec := await sizes.estimate_spec(stored, kv_bits)):
            return Planning(idle, name, spec, absent=absent)
    return Planning(idle, absent=absent) if idle.plan else None
