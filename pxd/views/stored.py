"""Words for the models on the machines' disks, their downloads and their removal."""

from collections.abc import Mapping
from typing import Literal

import msgspec

from pxd.cluster.model_status import ModelState
from pxd.views.formats import clean, gib, gib_of, listed, seconds
from pxd.views.status_text import MODEL_STATES, StatusText
from pxd.views.status_types import (
    AddedView,
    ClusterStatus,
    DownloadView,
    ModelView,
    NodeView,
    Removed,
    StoredCopy,
    StoredModel,
)

ListedState = ModelState | Literal["downloading", "fetching", "on_disk", "incomplete"]
_LABELS: dict[str, str] = dict([*MODEL_STATES.items(), ("on_disk", "on disk")])


class ListedModel(msgspec.Struct, frozen=True):
    """All that the cluster's status says about one model."""

    name: str
    planned: ModelView | None
    stored: StoredModel
    added: AddedView | None
    downloads: list[DownloadView]

    @property
    def state(self) -> ListedState:
        if self.planned and not (self.downloads and self.planned.state != "serving"):
            return self.planned.state
        if self.downloads:
            return "downloading"
        if self.added and self.added.state != "here" and not self.stored.complete:
            return self.added.state
        return "on_disk" if self.stored.complete else "incomplete"

    @property
    def label(self) -> str:
        """Its state in a word or three."""
        return _LABELS.get(self.state, self.state)

    @property
    def until(self) -> str:
        """How long it stays loaded; empty if it is not in the plan, or on its way out."""
        model = self.planned
        if model is None or model.state == "stopping":
            return ""
        if not model.on_demand:
            return "pinned"
        return "needs memory" if model.expires_in is None else f"{seconds(model.expires_in)} left"

    @property
    def note(self) -> str:
        """Why it cannot be loaded, or what is being done to fetch it; else empty."""
        if self.downloads:
            return ""
        if self.planned and self.planned.state in ("failed", "waiting", "no_memory", "interrupted"):
            return self.planned.reason
        if (added := self.added) and added.state != "here":
            here = f"{added.progress:.0%} downloaded" if added.state == "fetching" else ""
            return ", ".join(filter(None, (here, added.reason)))
        if self.state == "incomplete":
            return "files are missing; `pxd pull` downloads the rest, `pxd rm` frees the space"
        return ""

    @property
    def size(self) -> int:
        """Bytes of its weights; 0 if unknown."""
        return self.stored.size or (self.planned.size if self.planned else 0)


def listed_models(status: ClusterStatus) -> list[ListedModel]:
    """Those in the plan first."""
    planned = {model.name: model for model in status.models}
    stored = {model.name: model for model in status.stored}
    added = {each.name: each for each in status.added}
    coming = [each.model for each in status.downloads]
    return [
        ListedModel(
            name,
            planned.get(name),
            stored.get(name, StoredModel(name=name)),
            added.get(name),
            [each for each in status.downloads if each.model == name],
        )
        for name in dict.fromkeys([*planned, *stored, *added, *coming])
    ]


def machine_names(status: ClusterStatus) -> dict[str, str]:
    """By peer id."""
    name = StatusText(status).name
    return {node.id: name(node.id) for node in status.nodes}


def online(status: ClusterStatus) -> list[NodeView]:
    """The machines whose models are listed."""
    return [node for node in status.nodes if node.live]


def disk_size(size: float) -> str:
    """Like `gib`, but small files do not count as 0 MiB."""
    return f"{size / 1024:.0f} KiB" if 0 < size < 1 << 20 else gib(size)


def format_copy(names: Mapping[str, str], copy: StoredCopy) -> str:
    """Such as "ben 7.1 GiB (part)". Files that pxd did not put there are "external"."""
    machine = names.get(copy.node, "a machine")
    if not copy.size:
        return f"{machine} (built in)" if copy.whole else f"{machine} (no files yet)"
    notes = [] if copy.whole else ["part"]
    if copy.external == copy.size:
        notes.append("external")
    elif copy.external:
        notes.append(f"{disk_size(copy.external)} external")
    return f"{machine} {disk_size(copy.size)}" + (f" ({', '.join(notes)})" if notes else "")


def stored_on(status: ClusterStatus, node: NodeView) -> int:
    """The bytes that all models take on a machine's disks."""
    return sum(
        each.size for model in status.stored for each in model.copies if each.node == node.id
    )


def disk_notes(status: ClusterStatus) -> list[str]:
    """What to say below the table of disks."""
    names, live, notes = machine_names(status), online(status), []
    if offline := [names[each.id] for each in status.nodes if each not in live]:
        notes.append(f"Offline, so not counted: {', '.join(offline)}.")
    if any(copy.external for model in status.stored for copy in model.copies):
        notes.append("External files are yours or another program's. pxd never deletes them.")
    return notes


def format_free(node: NodeView) -> str:
    if len(node.free_disk) > 1:
        return f"{gib(node.free_disk[0])}, and {gib(node.free_disk[1])} for downloads"
    return gib(node.free_disk[0]) if node.free_disk else "unknown"


def format_download(download: DownloadView) -> str:
    """Such as "1.2 of 4.0 GiB, 102 MiB/s, 28 s left"."""
    text, speed = gib_of(download.done, download.total), download.bytes_per_s
    if not speed:
        return text if speed is None else f"{text}, stalled"
    return f"{text}, {disk_size(speed)}/s, {seconds((download.total - download.done) / speed)} left"


def download_lines(status: ClusterStatus) -> list[str]:
    """One line for each running download."""
    names = machine_names(status)
    return [
        f"{names.get(each.node, 'a machine')} is downloading {clean(each.model)}: "
        + format_download(each)
        for each in status.downloads
    ]


def removal_question(status: ClusterStatus, model: StoredModel) -> str:
    names = machine_names(status)
    own = [
        f"{disk_size(each.size - each.external)} on {names.get(each.node, 'a machine')}"
        for each in model.copies
        if each.size > each.external
    ]
    frees = f"This frees {listed(own, len(own))}." if own else "No files will be deleted."
    if any(each.model == model.name for each in status.downloads):
        frees = "This cancels its download and deletes the partial files."
    stays = " External files are kept." if any(each.external for each in model.copies) else ""
    return f"Remove {clean(model.name)} from all machines? {frees}{stays}"


def removal_sentences(removed: Removed) -> list[str]:
    name, copies = clean(removed.model), removed.copies
    freed = [f"{disk_size(each.freed)} on {clean(each.name)}" for each in copies if each.freed]
    whole = not removed.offline and not any(each.error for each in copies)
    found = [f"{name} is removed." if whole else f"{name} has not been removed everywhere yet."]
    found.append(f"Freed {listed(freed, len(freed))}." if freed else "No space was freed.")
    for each in copies:
        found += [
            f"On {clean(each.name)}, {clean(path)} was kept: pxd did not put it there."
            for path in each.left
        ]
        if each.error:
            found.append(f"{clean(each.name)} failed: {clean(each.error)}. Try again.")
    found += [
        f"{clean(machine)} is offline and will delete its copy when it returns."
        for machine in removed.offline
    ]
    return found
