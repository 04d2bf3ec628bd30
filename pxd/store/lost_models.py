"""Finds the models whose names remain although their files are gone, as after a restore."""

import shlex
from collections.abc import Container

from pxd.cluster.model_entry import ModelEntry
from pxd.store.cluster_view import ClusterView


def list_lost_models(cluster: ClusterView, revisions: Container[str]) -> list[ModelEntry]:
    """List the models that were pulled or pinned here, and of which no machine is known to have
    files. `revisions` are those in this node's store."""
    held = {model.name for record in cluster.live_records() for model in record.models}
    held |= {model.name for member in cluster.record.former_members for model in member.models}
    return [
        entry
        for entry in sorted(cluster.model_settings.names, key=lambda entry: entry.name)
        if entry.current
        and entry.name not in held
        and not any(revision in revisions for revision in entry.revisions)
        # Another node's name may arrive before the record that lists its files.
        and (not entry.claims or any(claim.node == cluster.me for claim in entry.claims))
    ]


def explain_lost_model(entry: ModelEntry) -> str:
    return (
        f"the files of {entry.name} are gone: `pxd pull {shlex.quote(entry.source or entry.name)}` "
        f"gets them again, and `pxd rm {shlex.quote(entry.name)}` forgets the model"
    )
