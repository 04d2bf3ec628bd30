"""Finds the offline machines without which a model cannot run.

This lets an error name the machine to switch on. A node remembers the models and the memory of
machines that have left, as `former_members` in its record.
"""

from typing import NamedTuple

from pxd.cluster.records import FormerMember, FormerModel
from pxd.serving.cluster_state.view import Cluster
from pxd.settings import DEMO_MODEL
from pxd.store.stored import stored_models
from pxd.views.causes import explain_absent, explain_lack, suggest_shorter_context
from pxd.views.messages import with_lines
from pxd.views.stored import explain_missing_disks


class MissingMachines(NamedTuple):
    names: tuple[str, ...]
    reason: str
    """Sentences that begin with the machines, and name the model."""
    lost_at: float
    """When the last of them was lost or first missed, in seconds since the epoch."""


def list_former_models(cluster: Cluster) -> list[FormerModel]:
    """List the copies of models on offline machines, also those not seen since this start."""
    machines = (*cluster.record.former_members, *cluster.absent)
    return [model for machine in machines for model in machine.models]


def offline_models(cluster: Cluster) -> dict[str, str]:
    """Return the sources, by name, of the models whose files are on offline machines."""
    known = cluster.model_settings.sources
    names = [model.name for model in list_former_models(cluster)]
    # Right after a power cut, the others are no former members yet.
    preferred = cluster.plan.preferred if cluster.plan else {}
    names += (
        name for name in preferred if preferred[name].machines.keys() - cluster.members.keys()
    )
    # A model that was removed in the meantime has no source.
    sources = {name: known[name] for name in names if name in known and name != DEMO_MODEL}
    if not sources:
        return {}
    stored = stored_models(cluster.live_records(), cluster.model_settings)
    available = {model.name for model in stored if model.complete}
    return {name: source for name, source in sources.items() if name not in available}


def lost_models(cluster: Cluster) -> dict[str, str]:
    """Return the sources, by name, of the models of which no machine has any file."""
    records = cluster.live_records()
    if explain_missing_disks(records):  # They may be on that disk.
        return {}
    held = {copy.name for record in records for copy in record.models}
    held |= {DEMO_MODEL, *offline_models(cluster)}
    sources = cluster.model_settings.sources
    return {name: source for name, source in sources.items() if name not in held}


def find_missing_machines(cluster: Cluster, name: str) -> MissingMachines | None:
    """Return the offline machines whose files or memory a model lacks, if that is its problem."""
    status = cluster.status(name)
    may_be_downloading = status.is_starting and cluster.is_pinned(name)
    has_failed_engine = status.cause is not None and status.cause.code == "engine-failed"
    if status.ready_pipeline_ids or may_be_downloading or has_failed_engine:
        return None
    copies = {
        member: model
        for member in cluster.record.former_members
        for model in member.models
        if model.name == name
    }
    holders = list(copies)
    if not holders:
        return None
    advice = ""
    # Missing files are reported before missing memory.
    if name in offline_models(cluster):
        whole = [member for member in holders if copies[member].is_whole]
        names = tuple(sorted(member.name for member in whole or holders))
        problem = f"no online machine has {'the files' if whole else 'all layers'} of {name}"
    elif _lacks_memory_of(holders, cluster, name):
        # Not every machine that has the files has served it.
        served_by = status.cause.machines if status.cause else ()
        names = served_by or tuple(sorted(member.name for member in holders))
        problem = explain_lack(status.cause, name)
        advice = suggest_shorter_context(status.cause, name)
    else:
        return None
    lost_at = max(member.ended_at for member in holders)
    reason = with_lines(explain_absent(names, cluster.members, problem), advice)
    return MissingMachines(names, reason, lost_at)


def list_alternative_models(cluster: Cluster, name: str) -> list[str]:
    """List the other chat models that are loaded, or on disk and within the online machines'
    memory. The largest comes first. The demo model is no substitute for any."""
    records = cluster.live_records()
    memory = sum(record.memory for record in records if not record.is_drained)
    stored = stored_models(records, cluster.model_settings)
    names = []
    for model in sorted(stored, key=lambda model: -model.size):
        if model.name in (name, DEMO_MODEL):
            continue
        # A model whose capabilities are unknown counts as a chat model.
        if "completion" not in (model.capabilities or ["completion"]):
            continue
        status = cluster.status(model.name)
        # A model that is merely on disk counts as starting too, unless the leader refused it.
        if status.ready_pipeline_ids or (
            status.is_starting and model.complete and model.size < memory
        ):
            names.append(model.name)
    return names


def _lacks_memory_of(machines: list[FormerMember], cluster: Cluster, name: str) -> bool:
    """Return whether a model is short of memory that `machines` have, with no online node left
    out."""
    cause = cluster.status(name).cause
    if cause is None or cause.code not in ("no-memory", "no-executor"):
        return False
    for record in cluster.live_records():
        if record.is_drained or record.has_quarantined(name):
            return False
    missing_bytes = cause.shortage.missing_bytes if cause.shortage else 0
    return sum(machine.offered_bytes for machine in machines) > missing_bytes
