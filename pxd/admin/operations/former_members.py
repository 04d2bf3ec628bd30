"""Remembers offline and stopped machines, until they return or are forgotten.

The list is in this node's record and on disk. `pxd.cluster.former_members` says how nodes agree.

A former member has "left" if it was stopped, is "dead" if it went silent, and is "unseen" if it was
gone when this node started again. A "forgotten" one stays in the list as a tombstone, so that other
nodes' lists do not bring it back.
"""

import logging
from pathlib import Path
from typing import Any

import msgspec
import trio

from pxd.admin.operations.find_node import resolve_node
from pxd.admin.operations.replicated_state import AccessError, ReplicatedState
from pxd.api_types.operations import NodeRef, explain_unsaved_change
from pxd.atomic_write import write_atomically
from pxd.bounds import DECODE_ERRORS
from pxd.cluster.former_members import make_former_member, make_tombstone, merge
from pxd.cluster.records import FormerMember
from pxd.serving.cluster_state.view import Cluster

log = logging.getLogger(__name__)

RECONNECT_S = 15.0
"""How long after its start a node waits for the members that it knew, before they are offline."""
SAVE_AGAIN_S = 10.0


class _FileContents(msgspec.Struct, frozen=True):
    cluster: bytes = b""
    former: tuple[FormerMember, ...] = ()
    present: tuple[FormerMember, ...] = ()
    """The other members, in case they are gone when this node starts again."""


class FormerMembers:
    def __init__(self, cluster: Cluster, replicated_state: ReplicatedState, path: Path) -> None:
        self._cluster = cluster
        self._replicated_state = replicated_state
        self._path = path
        self._stored = _read(path)
        """What the file holds now."""
        self._cluster_id = self._stored.cluster
        self._former = self._stored.former
        self._not_yet_seen = self._stored.present
        """The members from before this node's start that have not been seen since."""
        self._save_lock = trio.Lock()
        """Keeps `run` and `forget` from writing the file at the same time."""

    async def run(self) -> None:
        """Update and save the list at each change of the cluster, until cancelled."""
        started_at = self._cluster.now()
        deadline = trio.current_time() + RECONNECT_S
        while True:
            changed = self._cluster.changed.event
            if trio.current_time() >= deadline:
                unseen = [
                    msgspec.structs.replace(entry, ended_at=started_at)
                    for entry in self._not_yet_seen
                ]
                self._former = (*self._former, *unseen)
                self._not_yet_seen = ()
            self._merge_and_publish()
            try:
                # Machines that stop together must wait for each other when they start again.
                if not self._cluster.record.is_leaving:
                    await self._save()
            except OSError as error:
                log.error("cannot save which machines are offline: %s", error)
                await trio.sleep(SAVE_AGAIN_S)
                continue
            with trio.move_on_at(deadline if self._not_yet_seen else float("inf")):
                await changed.wait()

    async def forget(self, name_or_id: str) -> NodeRef:
        """Remove a former member from all nodes' lists. Raises `AccessError`."""
        self._merge_and_publish()
        gone = {entry.id: entry for entry in self._former if entry.state != "forgotten"}
        names = {peer: entry.name for peer, entry in gone.items()}
        # A reinstalled machine may be live under the same name. Prefer the former member.
        if name_or_id not in names.values():
            members = self._cluster.members.items()
            names |= {peer: member.record.name for peer, member in members if member.is_live}
        try:
            node = resolve_node(name_or_id, names, known_only=True)
        except LookupError as error:
            raise AccessError("unknown_node", str(error)) from error
        if node.id not in gone:
            message = f"{node.name} is not offline: `pxd stop` there stops it, `pxd kick` bans it"
            raise AccessError("in_use", message)
        self._former = (make_tombstone(gone[node.id], self._cluster.now()), *self._former)
        self._merge_and_publish()
        try:
            await self._save()
        except OSError as error:
            message = explain_unsaved_change(
                f"{node.name} is forgotten", error.strerror or str(error)
            )
            raise AccessError("storage", message) from error
        return node

    def ask_to_be_forgotten(self) -> None:
        """Tell the others that this node will not return once it has stopped."""
        self._cluster.update(departure="uninstall")

    def _merge_and_publish(self) -> None:
        """Merge what this node and others know of former members, and publish the result."""
        cluster = self._cluster
        now = cluster.now()
        if self._cluster_id != self._replicated_state.ring.cluster:
            # This node is in another cluster now, so the old one's members do not matter.
            self._cluster_id = self._replicated_state.ring.cluster
            self._former = ()
            self._not_yet_seen = ()
        others = [member for peer, member in cluster.members.items() if peer != cluster.me]
        observed = [
            make_former_member(
                member.record,
                "left" if member.state == "left" else "dead",
                member.incarnation,
                # When it went, converted from trio's clock to Unix time.
                now - (trio.current_time() - member.since),
            )
            for member in others
            if not member.is_live
        ]
        reported = [entry for member in others for entry in member.record.former_members]
        live = [cluster.record, *(member.record for member in others if member.is_live)]
        self._former = merge(
            (*self._former, *observed, *reported), live, self._replicated_state.bans.banned, now
        )
        self._not_yet_seen = tuple(
            entry for entry in self._not_yet_seen if entry.id not in cluster.members
        )
        cluster.absent = (*self._former, *self._not_yet_seen)
        if self._former != cluster.record.former_members:
            cluster.update(former_members=self._former)

    async def _save(self) -> None:
        async with self._save_lock:
            present = [
                # The time 0 is a placeholder, which `run` replaces after a restart.
                make_former_member(member.record, "unseen", member.record.incarnation, 0.0)
                for peer, member in sorted(self._cluster.members.items())
                if member.is_live and peer != self._cluster.me
            ]
            stored = _FileContents(self._cluster_id, self._former, (*self._not_yet_seen, *present))
            # A node that has always been alone needs no file.
            if (stored.former, stored.present) != (self._stored.former, self._stored.present):
                data = msgspec.json.encode(stored)
                await trio.to_thread.run_sync(write_atomically, self._path, data)
                self._stored = stored


def _drop_model_sources(stored: object) -> None:
    """Convert the models of an earlier format, in which a source follows each name."""
    match stored:
        case {"former": [*former], "present": [*present]}:
            for member in (*former, *present):
                match member:
                    case [_, _, _, _, _, _, _, _, list(models)]:
                        for model in models:
                            match model:
                                case [str(), str(), bool()]:
                                    del model[1]


def _read(path: Path) -> _FileContents:
    try:
        stored = msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
        _drop_model_sources(stored)
        return msgspec.convert(stored, _FileContents)
    except FileNotFoundError:
        return _FileContents()
    except (OSError, *DECODE_ERRORS) as error:
        log.warning("cannot read which machines were offline from %s: %s", path, error)
        return _FileContents()
