"""The cluster as a node sees it, described by hand."""

from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

import msgspec
import trio

from pxd.cluster.model_choice import ModelChoice
from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.records import NodeRecord
from pxd.identity import NodeState
from pxd.serving.cluster_state.view import Cluster

NOW = 1_800_000_000.0


class Member(msgspec.Struct):
    record: NodeRecord
    state: str = "alive"
    vanished: bool = False
    since: float = -1e9

    @property
    def is_live(self) -> bool:
        return self.state in ("alive", "suspect")


class Described:
    """In place of gossip: node `own` of `members`, which several may share. `told` is called after
    the node changed its record."""

    def __init__(
        self,
        own: str,
        members: MutableMapping[str, Any] | None = None,
        told: Callable[[], None] = lambda: None,
    ) -> None:
        self.members = {} if members is None else members
        self.members.setdefault(own, Member(NodeRecord(id=own, name=own, seniority=1)))
        self.leader: str | None = None
        self.leader_term = 0
        self._own, self._told = own, told

    @property
    def record(self) -> NodeRecord:
        return self.members[self._own].record

    def update(self, **changes: object) -> None:
        self.members[self._own].record = msgspec.structs.replace(self.record, **changes)
        self._told()


class Remembered:
    """In place of a file. `full` is a disk that takes nothing."""

    def __init__(self, state: NodeState = NodeState()) -> None:  # noqa: B008
        self.state = state
        self.full = False
        self.saves = 0

    @property
    def problem(self) -> str:
        return "it is full" if self.full else ""

    async def save(self, **changes: object) -> None:
        await trio.lowlevel.checkpoint()
        if self.full:
            raise OSError(28, "No space left on device")
        self.state = msgspec.structs.replace(self.state, **changes)
        self.saves += 1


def view(
    own: str,
    members: MutableMapping[str, Any] | None = None,
    *,
    gossip: Any = None,
    saved: Remembered | None = None,
    clock: Callable[[], float] = lambda: NOW,
) -> Cluster:
    return Cluster(gossip or Described(own, members), saved or Remembered(), clock)  # type: ignore[arg-type]


def configure(cluster: Cluster, model: str, values: Mapping[str, Any]) -> None:
    """Change a model's settings in one node's view."""
    cluster.model_settings = cluster.model_settings.with_changes(NOW, model, values, {})


def choose(cluster: Cluster, *names: str, outgoing: tuple[str, ...] = ()) -> None:
    """Pin exactly these models in one node's view."""
    unpinned = cluster.model_settings.with_choice(NOW, ModelChoice())
    cluster.model_settings = unpinned.with_choice(NOW, ModelChoice(names, outgoing))


def add_name(cluster: Cluster, model: str, revision: str = "files", source: str = "") -> None:
    """Point a name to a revision in one node's view, as a pull does."""
    entry = ModelEntry(stamp=2, name=model, source=source, current=revision)
    cluster.model_settings = cluster.model_settings.with_entry(entry)
