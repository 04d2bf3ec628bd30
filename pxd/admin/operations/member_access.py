"""Carries out the commands that kick a machine, let it in again, and replace the cluster key.

`ReplicatedState` stores and spreads each change.
"""

import secrets

import trio

from pxd import identity
from pxd.admin.operations.find_node import resolve_node
from pxd.admin.operations.replicated_state import MAX_GRACE_S, AccessError, ReplicatedState
from pxd.api_types.operations import (
    KeyRotation,
    KickResult,
    NodeRef,
)
from pxd.cluster.bans import Ban
from pxd.serving.cluster_state.view import Cluster

DEFAULT_GRACE_S = 86400.0


class MemberAccess:
    def __init__(self, peer_id: str, cluster: Cluster, state: ReplicatedState) -> None:
        self._peer_id = peer_id
        self._cluster = cluster
        self._state = state

    async def rotate(self, grace: float | None = None) -> KeyRotation:
        """Replace the cluster key; the present one stays valid for `grace` more seconds.

        By default, there is a grace period only if a member does not answer and would need it.
        Raises `AccessError` if the new key cannot be stored; then nothing has changed.
        """
        if grace is not None and not 0 <= grace <= MAX_GRACE_S:
            limit = f"{MAX_GRACE_S / 86400:.0f} days"
            raise AccessError("bad_grace", f"the grace period must be between 0 and {limit}")
        async with self._state.command_lock:
            return await self._rotate(grace)

    async def kick(self, name_or_id: str, *, revokes_keys: bool = False) -> KickResult:
        """Ban a node, and replace the cluster key so that it cannot return under another identity.

        This revokes the launch and admin keys that were made on it, or with `revokes_keys` all.
        Raises `AccessError`.
        """
        async with self._state.command_lock:
            node = self._resolve(name_or_id, self._known_names())
            if node.id == self._peer_id:
                message = "a machine cannot kick itself; `pxd stop` makes it leave the cluster"
                raise AccessError("own_node", message)
            if self._state.bans.is_full and node.id not in self._state.bans.banned:
                message = "the list of banned machines is full; `pxd kick --undo` some of them"
                raise AccessError("full", message)
            keys_before = self._list_keys_made_on(node)
            confirmations = await self._state.set_banned(
                node, banned=True, revokes_keys=revokes_keys
            )
            self._state.raise_if_not_stored(
                f"{node.name or node.id} is banned, and the key was not replaced"
            )
            rotation = await self._rotate_after_ban(node)
        remaining_keys = self._list_keys_made_on(node)
        return KickResult(
            node=node,
            banned=True,
            confirmations=confirmations,
            rotation=rotation,
            remaining_keys=remaining_keys,
            revoked_keys=tuple(name for name in keys_before if name not in remaining_keys),
        )

    def _list_keys_made_on(self, node: NodeRef) -> tuple[str, ...]:
        valid_keys = self._state.api_keys.valid_keys(self._cluster.now())
        return tuple(key.name for key in valid_keys if key.by == node.id)

    def banned(self) -> list[Ban]:
        """Return the bans in force, the latest first."""
        bans = (ban for ban in self._state.bans.entries if ban.banned)
        return sorted(bans, key=lambda ban: ban.precedence, reverse=True)

    async def unban(self, name_or_id: str) -> KickResult:
        """Let a banned node in again. Raises `AccessError`."""
        async with self._state.command_lock:
            banned = {ban.peer: ban.name for ban in self._state.bans.entries if ban.banned}
            node = self._resolve(name_or_id, banned, known_only=True)
            confirmations = await self._state.set_banned(node, banned=False)
        return KickResult(node=node, banned=False, confirmations=confirmations)

    def _other_members(self) -> set[str]:
        """Return the members, including stopped ones and those that membership has long dropped."""
        return self._cluster.node_names().keys() - self._cluster.dismissed - {self._peer_id}

    def _resolve(
        self, name_or_id: str, known: dict[str, str], *, known_only: bool = False
    ) -> NodeRef:
        try:
            return resolve_node(name_or_id, known, known_only=known_only)
        except LookupError as error:
            raise AccessError("unknown_node", str(error)) from error

    def _known_names(self) -> dict[str, str]:
        """Return names by peer id, of members and of nodes that were ever banned."""
        names = {ban.peer: ban.name for ban in self._state.bans.entries}
        return names | self._cluster.node_names()

    async def _rotate_after_ban(self, banned: NodeRef) -> KeyRotation:
        try:
            return await self._rotate(0.0)
        except AccessError as error:
            name = banned.name or banned.id
            message = f"{name} is banned, but the key was not replaced: {error}"
            raise AccessError(error.code, message) from error

    async def _rotate(self, grace: float | None) -> KeyRotation:
        if not grace:
            # Contact members while the old key is valid, so that they are connected when it ends.
            # Only an answer shows who is there: gossip lists a machine for a while after it is off.
            answered = {node.id for node in (await self._state.publish()).confirmed}
            if grace is None:
                grace = DEFAULT_GRACE_S if self._other_members() - answered else 0.0
        # A ring holds only one previous key, so this cuts short an earlier grace period.
        superseded = self._state.ring.grace_remaining_s(self._cluster.now()) > 0
        ring = self._state.ring.rotated(
            secrets.token_bytes(identity.KEY_BYTES), self._cluster.now() + grace
        )
        # Neither a cancelled caller nor a stopping node may leave behind a key that is stored here
        # and known to no other member. All of this takes a few seconds at most.
        with trio.CancelScope(shield=True):
            try:
                await self._state.replace_keyring(ring)
            except OSError as error:
                message = f"cannot store the new key: {error.strerror or error}; the old one stays"
                raise AccessError("storage", message) from error
            confirmations = await self._state.publish()
        asked = {node.id for node in (*confirmations.confirmed, *confirmations.unconfirmed)}
        names = self._cluster.node_names()
        for peer in self._other_members() - asked:
            confirmations.unconfirmed.append(NodeRef(id=peer, name=names[peer]))
        confirmations.unconfirmed.sort(key=NodeRef.by_name)
        return KeyRotation(
            generation=ring.generation,
            grace=grace,
            confirmations=confirmations,
            superseded=superseded,
        )
