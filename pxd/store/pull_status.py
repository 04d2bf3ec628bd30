"""Says how far pulls and downloads are."""

import shlex
from collections.abc import Iterable
from functools import partial

from pxd.api_types.stored import DownloadView, PulledModelView
from pxd.cluster.model_entry import ModelEntry, Phase
from pxd.cluster.partial_copies import copies_of, is_complete
from pxd.cluster.records import NodeRecord
from pxd.store.cluster_view import ClusterView
from pxd.store.core.updates import fetched_fraction
from pxd.store.core.wants import Priority, Want
from pxd.store.inventory import proof_state
from pxd.store.lost_models import explain_lost_model, list_lost_models
from pxd.store.store import Store
from pxd.store.transfer.attempt import Attempt
from pxd.views.progress import CHECKING_WEIGHTS


def pull_views(cluster: ClusterView, store: Store) -> list[PulledModelView]:
    """List the models that were pulled on this node, and those that are being updated."""
    views = []
    lost = [] if store.sync.disk_problem else list_lost_models(cluster, store.disk)
    for entry in sorted(cluster.model_settings.names, key=lambda entry: entry.name):
        copy = store.disk.copies.get(entry.pulled)
        if entry in lost:
            reason = explain_lost_model(entry)
            views.append(PulledModelView(name=entry.name, state="failed", reason=reason))
        elif entry.phase != Phase.DONE or (copy and copy.is_whole):
            views.append(pull_view(cluster, store, entry))
    return views


def pull_view(cluster: ClusterView, store: Store, entry: ModelEntry) -> PulledModelView:
    view = partial(PulledModelView, name=entry.name)
    if entry.phase == Phase.FAILED:
        reason = (
            f"its update has failed, so the old files stay: {entry.failure}. `pxd pull "
            f"{shlex.quote(entry.name)} --cancel` deletes the new ones, and `--replace` uses "
            "them anyway"
        )
        return view(state="failed", reason=reason)
    if problem := store.proof_problem(entry.pulled):
        return view(state="failed", reason=problem)
    if unfinished := _view_whole_copy(cluster, store, entry):
        return unfinished
    if entry.phase == Phase.FETCHING:
        records = cluster.live_records()
        for record in records:
            copy = copies_of(entry.pulled, [record]).get(record.id)
            # The update does not wait for what a node fetches beyond its share.
            if copy and copy.problem and fetched_fraction(entry, [record]) < 1:
                return view(state="failed", reason=f"{cluster.name_of(record.id)}: {copy.problem}")
        done = fetched_fraction(entry, records)
        reason = "each machine fetches its layers" if done < 1 else CHECKING_WEIGHTS
        if {share.node for share in entry.shares} - {record.id for record in records}:
            reason = "a machine that fetches a part is offline"
        return view(state="fetching", progress=done, reason=reason)
    if store.disk.holdings().given_up(Want(Priority.PULL, entry.name, entry.pulled, "all")):
        note = (
            f"{entry.name} lacks its draft file, and may answer more slowly. "
            f"`pxd pull {shlex.quote(entry.name)}` tries again."
        )
        view = partial(view, notes=(note,))
    if entry.phase == Phase.DONE:
        return view(state="here", progress=1.0)
    if not is_complete(entry.next, cluster.live_records()):
        return view(state="fetching", reason="a machine that has a part of its update is offline")
    planned = cluster.get_model_plan(entry.name)
    if planned and not planned.on_demand:
        return view(state="fetching", progress=1.0, reason=CHECKING_WEIGHTS)
    return view(state="here", progress=1.0, reason="its old files go after its next self-test")


def _view_whole_copy(
    cluster: ClusterView, store: Store, entry: ModelEntry
) -> PulledModelView | None:
    """Return how far this node is, if it is to have all files and does not yet."""
    view = partial(PulledModelView, name=entry.name)
    revision = entry.pulled
    holdings = store.disk.holdings()
    copy = holdings.copies.get(revision)
    want = Want(Priority.PULL, entry.name, revision, "all")
    if copy is None or not copy.is_whole:
        return None
    if holdings.has_lost_files(revision) and want not in store.sync.attempts:
        return view(state="failed", reason=str(store.sync.transfers.explain_missing(want)))
    expected = copy.manifest.all_chunks - holdings.given_up(want)
    if not expected <= holdings.present or want in store.sync.attempts:
        attempt = store.sync.attempts.get(want, Attempt())
        done, total = store.measure(want)
        if attempt.problem:
            return view(state="failed", reason=attempt.problem)
        return view(state="fetching", progress=done / total, reason=attempt.step)
    # Requests find a model by the node's record, so a pull ends only once that shows it.
    published = copies_of(revision, [cluster.record]).get(cluster.me)
    is_listed = published is None or published.is_whole
    if proof_state(store.disk.required_blobs(revision)) != "proven" or not is_listed:
        fraction = store.checker.proven_fraction(revision)
        return view(state="fetching", progress=fraction, reason=CHECKING_WEIGHTS)
    return None


def download_views(records: Iterable[NodeRecord]) -> list[DownloadView]:
    return [
        DownloadView(
            node=record.id,
            model=download.model,
            repository=download.repository,
            done=min(download.done_bytes, download.total_bytes),
            total=download.total_bytes,
            bytes_per_s=download.bytes_per_s,
            error=download.error,
        )
        for record in sorted(records, key=lambda record: record.name)
        for download in record.downloads
    ]
