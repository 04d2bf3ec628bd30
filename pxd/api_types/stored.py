"""Defines the JSON of stored models, and of their download and removal."""

from typing import Literal

import msgspec

from pxd.cluster.models_on_disk import ModelDetails


class StoredCopy(msgspec.Struct, frozen=True, kw_only=True):
    """The files of a model on `node` (peer id), which take `size` bytes of its disk. `external` of
    these belong to a user or another program, and pxd never deletes them."""

    node: str
    size: int
    whole: bool
    external: int = 0
    layers: list[tuple[int, int]] = []
    """The ranges [start, end) that it has."""
    other_revisions: int = 0
    """How much of `size` belongs to an update, or to the files that one replaces."""
    shared: int = 0
    """How much of pxd's own files another model uses too. Those stay if this one is removed."""
    repeated: int = 0
    """How much of `size` a sum over the node's models has counted with another one."""


class StoredModel(msgspec.Struct, frozen=True, kw_only=True):
    """A model of which live nodes have files, loaded or not. `complete` says that together they
    have all, so that it can be loaded without the hub. Other fields are as in `ModelView`, and 0 or
    empty while only a download has begun."""

    name: str
    source: str = ""
    size: int = 0
    capabilities: list[str] = []
    max_context: int = 0
    complete: bool = False
    is_outdated: bool = False
    """Whether all copies differ from the files that were last pulled or chosen."""
    copies: list[StoredCopy] = []
    revision: str = ""
    """Changes whenever its files do."""
    details: ModelDetails = ModelDetails()


class LocalModelView(msgspec.Struct, frozen=True, kw_only=True):
    """A model that another program, such as Ollama, keeps on this machine. `size` is in bytes."""

    name: str
    program: str
    format: str
    size: int
    is_edited: bool = False
    """Whether pxd has pulled it, and Ollama has changed it since."""


class PulledModelView(msgspec.Struct, frozen=True, kw_only=True):
    """A model that was added to this node with `pxd pull`."""

    name: str
    state: Literal["fetching", "here", "failed"]
    progress: float = 0.0
    """From 0 to 1."""
    reason: str = ""
    """Where the files are coming from, or why they cannot be fetched."""
    notes: tuple[str, ...] = ()
    """Sentences for the user who has just added the model."""
    fits: bool = True
    """False if those notes say that it cannot load now."""
    variant_of: str = ""
    """The model that has the files, if `name` is a variant."""


class DownloadView(msgspec.Struct, frozen=True, kw_only=True):
    """A download from the hub to `node` (peer id), in bytes. The speed is None at first, and
    the total is 0 while the model is looked up and checked."""

    node: str
    model: str
    repository: str
    done: int
    total: int
    bytes_per_s: int | None = None
    error: str = ""
    """Why its latest try has failed. It is tried again."""


class RemovedCopy(msgspec.Struct, frozen=True, kw_only=True):
    """What removing a model did on `node` (peer id), which is called `name`. `freed` is in bytes.
    `left` are the paths with files that pxd did not put there."""

    node: str
    name: str
    freed: int = 0
    left: list[str] = []
    error: str = ""


class RemovedModel(msgspec.Struct, frozen=True, kw_only=True):
    """The result of removing a model. `offline` names the nodes that follow when they return."""

    model: str
    copies: list[RemovedCopy] = []
    is_kept: bool = False
    """Whether only one machine has freed its copy."""
    offline: list[str] = []
    aliases: list[str] = []
    """The aliases that have gone with the model."""
    variant_of: str = ""
    """If only a variant was removed: its model, which stays."""
