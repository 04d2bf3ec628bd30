"""Describes the models on the machines' disks, their downloads and their removal."""

import shlex
from collections.abc import Iterable, Mapping
from typing import Literal

import msgspec

from pxd.api_types.status import ClusterStatus, ModelView, NodeView
from pxd.api_types.stored import (
    DownloadView,
    PulledModelView,
    RemovedModel,
    StoredCopy,
    StoredModel,
)
from pxd.cluster.model_names import CREATED
from pxd.cluster.model_status import ModelState
from pxd.cluster.records import NodeRecord
from pxd.settings import DEMO_MODEL
from pxd.units import format_layer_range
from pxd.views.formats import (
    format_duration,
    format_list,
    format_size,
    format_size_fraction,
    sanitize,
)
from pxd.views.messages import with_lines
from pxd.views.status_text import MODEL_STATES, StatusText

DISK_MISSING = "cannot find the disk with its models"
ListedState = ModelState | Literal["downloading", "fetching", "on_disk", "incomplete"]


class ListedModel(msgspec.Struct, frozen=True):
    """All that the cluster's status says about one model."""

    name: str
    planned: ModelView | None
    """None unless the model is loaded, or about to be."""
    stored: StoredModel
    added: PulledModelView | None
    """None unless the model was pulled on this node."""
    downloads: list[DownloadView]
    is_offline: bool
    """Whether it lacks files, and an offline machine has some."""

    @property
    def state(self) -> ListedState:
        if self.planned and (self.planned.state in ("serving", "failed") or not self.downloads):
            return self.planned.state
        if self.downloads:
            return "downloading"
        if self.added and self.added.state != "here" and not self.stored.complete:
            return self.added.state
        return "on_disk" if self.stored.complete else "incomplete"

    @property
    def label(self) -> str:
        """The state as it is shown to users."""
        state = self.state
        if self.planned and state == self.planned.state and self.planned.waits_for_machine:
            return "waiting"
        if state in MODEL_STATES:
            return MODEL_STATES[state]
        return "on disk" if state == "on_disk" else state

    @property
    def until(self) -> str:
        """How long it stays loaded; empty if it is not in the plan, or on its way out."""
        model = self.planned
        if model is None or model.state == "stopping":
            return ""
        if not model.on_demand:
            return "pinned"
        return (
            "memory is needed"
            if model.expires_in is None
            else f"{format_duration(model.expires_in)} left"
        )

    @property
    def note(self) -> str:
        """Why it cannot be loaded, or what is being done to fetch it; else empty."""
        if self.downloads and self.state != "failed":
            errors = (download.error for download in self.downloads if download.error)
            is_sized = any(download.total for download in self.downloads)
            return next(
                (f"retrying: {error}" for error in errors), "" if is_sized else "checking it"
            )
        if self.planned and self.planned.state in ("failed", "waiting", "no_memory", "interrupted"):
            return self.planned.reason
        added = self.added
        if added and added.state != "here":
            progress = f"{added.progress:.0%} downloaded" if added.state == "fetching" else ""
            return ", ".join(filter(None, (progress, added.reason)))
        if self.state == "incomplete":
            if self.is_offline:
                return "some of its files are on a machine that is offline"
            if self.stored.source.startswith(CREATED):
                return explain_lost_copy(self.name)
            return with_lines(
                "files are missing",
                f"Download the rest: `pxd pull {shlex.quote(self.stored.source or self.name)}`",
                f"Or delete the model: `pxd rm {shlex.quote(self.name)}`",
            )
        return added.reason if added else ""

    @property
    def size(self) -> int:
        """Bytes of its weights; 0 if unknown."""
        return self.stored.size or (self.planned.size if self.planned else 0)


def collect_models(status: ClusterStatus) -> list[ListedModel]:
    """Return all models that the status mentions, the planned ones first and `demo` last."""
    planned = {model.name: model for model in status.models}
    stored = {model.name: model for model in status.stored}
    for name, source in status.lost_models.items():
        stored[name] = StoredModel(name=name, source=source)
    added = {model.name: model for model in status.added}
    downloading = [download.model for download in status.downloads]
    names = dict.fromkeys([*planned, *stored, *added, *downloading])
    return [
        ListedModel(
            name,
            planned.get(name),
            stored.get(name, StoredModel(name=name)),
            added.get(name),
            [download for download in status.downloads if download.model == name],
            name in status.offline_models,
        )
        for name in sorted(names, key=lambda name: name == DEMO_MODEL)
    ]


def machine_names(status: ClusterStatus) -> dict[str, str]:
    """Return the machines' display names, by peer id."""
    name = StatusText(status).node_name
    return {node.id: name(node.id) for node in status.nodes}


def online_nodes(status: ClusterStatus) -> list[NodeView]:
    """Return the online machines. Only their models are listed."""
    return [node for node in status.nodes if node.live]


def explain_missing_disks(records: Iterable[NodeRecord]) -> list[str]:
    """Name the machines that lack their disk for models. Guests see this, so it has no path."""
    return [
        with_lines(
            f"the disk with the models of {record.name} is missing",
            "Connect the disk. For details, see `pxd status`",
        )
        for record in records
        if DISK_MISSING in record.problem
    ]


def explain_lost_copy(name: str) -> str:
    return with_lines(
        f"no online machine has the weights that {name} was created from",
        "If pxd read them in place, their file was changed or deleted",
        f"Put it back, or create the model again: `pxd create {shlex.quote(name)}`",
    )


def explain_no_files(name: str) -> str:
    """Say how to mend a pin or an alias of a model that the cluster does not have."""
    return with_lines(
        f"the cluster has no files of {name}",
        f"Download the model: `pxd pull {shlex.quote(name)}`",
        "Or use your own files: `pxd pull PATH`",
    )


def format_disk_size(size: float) -> str:
    """Format bytes as `format_size` does, but use KiB below one MiB."""
    return f"{size / 1024:.0f} KiB" if 0 < size < 1 << 20 else format_size(size)


def format_copy(names: Mapping[str, str], copy: StoredCopy) -> str:
    """Format a copy as "ben 7.1 GiB (layers 1–16)". Files that pxd did not put there are
    "external"."""
    machine = names.get(copy.node, "a machine")
    if not copy.size:
        return f"{machine} (built in)" if copy.whole else f"{machine} (no files yet)"
    ranges = " and ".join(format_layer_range(*layers) for layers in copy.layers)
    notes = [] if copy.whole else [f"layers {ranges}" if ranges else "part"]
    if copy.other_revisions:
        notes.append(f"{format_disk_size(copy.other_revisions)} of another revision")
    if copy.external == copy.size:
        notes.append("used in place")
    elif copy.external:
        notes.append(f"{format_disk_size(copy.external)} used in place")
    return f"{machine} {format_disk_size(copy.size)}" + (f" ({', '.join(notes)})" if notes else "")


def stored_bytes_on(status: ClusterStatus, node: NodeView) -> int:
    """Return the bytes that all models take on a machine's disks."""
    copies = (copy for model in status.stored for copy in model.copies)
    return sum(copy.size - copy.repeated for copy in copies if copy.node == node.id)


def disk_notes(status: ClusterStatus) -> list[str]:
    """Return the notes to show below the table of disks."""
    names = machine_names(status)
    live = online_nodes(status)
    notes = []
    if offline := [names[node.id] for node in status.nodes if node not in live]:
        notes.append(f"Offline, so not counted: {', '.join(offline)}.")
    if any(copy.external for model in status.stored for copy in model.copies):
        notes.append("Files used in place are yours or another program's. pxd never deletes them.")
    return notes


def format_free_disk(node: NodeView) -> str:
    return "unknown" if node.free_disk is None else format_size(node.free_disk)


def format_download(download: DownloadView) -> str:
    """Format a download as "1.2 of 4.0 GiB, 102 MiB/s, 28 s left"."""
    if not download.total:
        return "checking it"
    text = format_size_fraction(download.done, download.total)
    speed = download.bytes_per_s
    if speed is None:
        return text
    if speed == 0:
        return f"{text}, stalled"
    left_s = (download.total - download.done) / speed
    return f"{text}, {format_disk_size(speed)}/s, {format_duration(left_s)} left"


def describe_downloads(status: ClusterStatus) -> list[str]:
    """Return one line for each running download."""
    names = machine_names(status)
    return [
        f"{names.get(download.node, 'a machine')} is downloading {sanitize(download.model)}: "
        + format_download(download)
        for download in status.downloads
    ]


def format_removal_question(status: ClusterStatus, model: StoredModel) -> str:
    names = machine_names(status)
    sizes = {copy.node: copy.size - copy.external - copy.shared for copy in model.copies}
    deletable = [
        f"{format_disk_size(size)} on {names.get(node, 'a machine')}"
        for node, size in sizes.items()
        if size > 0
    ]
    if any(download.model == model.name for download in status.downloads):
        frees = "This cancels its download and deletes the partial files."
    elif deletable:
        frees = f"This frees {format_list(deletable, len(deletable))}."
    else:
        frees = "No files will be deleted."
    stays = " Files used in place are kept." if any(copy.external for copy in model.copies) else ""
    if any(copy.shared for copy in model.copies):
        stays += " Files that another model uses are kept."
    return f"Remove {sanitize(model.name)} from all machines? {frees}{stays}"


def describe_removal(removed: RemovedModel) -> list[str]:
    name = sanitize(removed.model)
    copies = removed.copies
    freed = [
        f"{format_disk_size(copy.freed)} on {sanitize(copy.name)}" for copy in copies if copy.freed
    ]
    is_complete = not removed.offline and not any(copy.error for copy in copies)
    sentences = [
        f"{name} is removed." if is_complete else f"{name} has not been removed everywhere yet."
    ]
    if removed.aliases:
        sentences.append(f"Aliases removed: {', '.join(map(sanitize, removed.aliases))}.")
    if removed.variant_of:
        return [*sentences, f"Its model {sanitize(removed.variant_of)} stays, with all files."]
    if removed.is_kept:
        sentences = [f"{name} stays available; `pxd list` shows where."]
    sentences.append(f"Freed {format_list(freed, len(freed))}." if freed else "No space was freed.")
    for copy in copies:
        sentences += [
            f"On {sanitize(copy.name)}, {sanitize(path)} was kept: pxd did not put it there."
            for path in copy.left
        ]
        if copy.error:
            sentences.append(f"{sanitize(copy.name)} failed: {sanitize(copy.error)}. Try again.")
    sentences += [
        f"{sanitize(machine)} is offline and will delete its copy when it returns."
        for machine in removed.offline
    ]
    return sentences
