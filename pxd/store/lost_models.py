"""Finds the models whose names remain although their files are gone, as after a restore."""

import shlex

from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.partial_copies import is_complete
from pxd.store.cluster_view import ClusterView
from pxd.store.disk.disk import Disk


def list_lost_models(cluster: ClusterView, disk: Disk) -> list[ModelEntry]:
    """List the models that were pulled or pinned here, of which this node has nothing, and which
    no other machines are known to have.

    A manifest counts as nothing, because every node fetches that of every name.
    """
    pinned = cluster.model_settings.choice.names  # Their files are fetched unasked.
    here = {
        revision
        for revision, copy in disk.copies.items()
        if copy.is_whole or revision in disk.directories or copy.name in pinned
    }
    records = cluster.live_records()
    copies = [copy for record in records for copy in record.models]
    expected = {copy.name for copy in copies if copy.missing_bytes}
    expected |= {model.name for member in cluster.record.former_members for model in member.models}
    listed = {copy.name for copy in copies}

    def is_lost(entry: ModelEntry) -> bool:
        if not entry.current or entry.name in expected or not here.isdisjoint(entry.revisions):
            return False
        if not entry.claims:  # It is unknown where it was pulled.
            return entry.name not in listed
        # Another node's name may arrive before the record that lists its files.
        return any(claim.node == cluster.me for claim in entry.claims) and not any(
            is_complete(copy.revision, records) for copy in copies if copy.name == entry.name
        )

    return sorted(filter(is_lost, cluster.model_settings.names), key=lambda entry: entry.name)


def explain_lost_model(entry: ModelEntry) -> str:
    command = ["pull", entry.source] if entry.source else ["create", entry.name]
    return (
        f"the files of {entry.name} are gone: `pxd {shlex.join(command)}` gets them again, and "
        f"`pxd rm {shlex.quote(entry.name)}` forgets the model"
    )
