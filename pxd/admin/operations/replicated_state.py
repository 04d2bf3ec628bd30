"""Keeps the cluster key, the API keys, the bans and the model settings the same on all members.

As with plans, the member that makes a change pushes it, and a member that sees a different digest
in another one's record pulls. Bans always travel with the keys and take effect first, so that no
member passes a new key to a node without having heard of its ban.

The *cluster key* admits nodes, and *API keys* admit clients. The keyring (`ring`) holds the cluster
key, its generation, and the previous key, which stays valid for a *grace* period. Each ban, API key
and setting has a *stamp* that orders changes, so members can merge them in any order.

If the disk cannot be written, a change that grants access (a new key, an unban) is refused. One
that takes access away applies anyway, and is stored later.

Storing a change and enforcing it are shielded together, so that a cancelled caller cannot separate
them. `tests/admin/operations/test_replicated_state.py` tests cancellation, failing disks, and
that a banned node never gets the new key.
"""

import hashlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Set
from functools import partial
from typing import Annotated

import msgspec
import trio

from pxd.admin.operations.access_files import (
    read_api_keys,
    read_bans,
    read_model_settings,
    write_api_keys,
    write_bans,
    write_model_settings,
)
from pxd.admin.operations.key_change import KeyChange, store_keyring
from pxd.api_types.operations import (
    Confirmations,
    NodeRef,
    explain_rejected_change,
    explain_unsaved_change,
)
from pxd.bounds import MAX_COUNT, Count
from pxd.cluster import replicated
from pxd.cluster.api_keys import ApiKey, ApiKeyList, ApiKeyTable
from pxd.cluster.bans import Ban, BanList, BanTable
from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.variant_migration import merge_migrated
from pxd.identity import ClusterId, IdentityError, Key, Keyring, Ticket
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster_state.changes import (
    MAX_TEXT,
    Change,
    ChangeList,
    acting_key,
    describe_key_changes,
    describe_model_changes,
    merge_changes,
)
from pxd.serving.cluster_state.view import Cluster
from pxd.settings import DataFiles
from pxd.token_bucket import TokenBucket

log = logging.getLogger(__name__)

PUSH_TIMEOUT_S = 5.0
PULL_RETRY_S = 1.0
ANNOUNCE_INTERVAL_S = 10.0
"""Long enough to leave most of a member's rate limit to revocations."""
STORE_AGAIN_S = 2.0
GRACE_POLL_S = 5.0
"""A grace period follows the wall clock, which also runs while the machine sleeps."""
MAX_GRACE_S = 30 * 86400.0
# How often one member may make this node store new keys or bans by pushing them.
CHANGES_PER_S = 0.5
CHANGES_BURST = 20.0
MAX_CLOCK_LEAD_S = 86400.0
"""Changes that are dated later than this would displace the true ones from the events."""
MAX_LOGGED_PEERS = 8
"""How many peers are listed when a change of bans is logged."""


class AccessError(Exception):
    """The keys or bans cannot be changed. `code` is one word; the message is for people."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class AccessState(msgspec.Struct, frozen=True):
    """A member's keys and bans. `grace` is in seconds from now, as clocks differ."""

    key: Key
    generation: Count
    cluster: ClusterId
    previous: Key | None
    grace: Annotated[float, msgspec.Meta(ge=0, le=MAX_GRACE_S)]
    bans: BanList
    api_keys: ApiKeyList = ()
    model_settings: SettingsTable = SettingsTable()
    changes: ChangeList = ()


PUSH: Method[AccessState, str] = Method("access.push", AccessState, str)
PULL: Method[None, AccessState] = Method("access.pull", type(None), AccessState)

EnforceAccess = Callable[[Keyring, frozenset[str]], Awaitable[None]]
"""Puts a keyring and a set of banned peer ids in force."""


class ReplicatedState:
    """Replicates keys, bans and model settings while `run` runs.

    A change is first written to disk. Then the callback `enforce` is awaited, which must put it in
    force. If the write fails, bans, revocations and settings still apply, and the write is retried.
    """

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        files: DataFiles,
        ring: Keyring,
        bans: BanTable,
        api_keys: ApiKeyTable,
        enforce: EnforceAccess,
    ) -> None:
        self._network = network
        self._cluster = cluster
        self._files = files
        self.ring = ring
        self.bans = bans
        cluster.banned = bans.banned
        self.api_keys = api_keys
        self.on_new_change: Callable[[Change], None] = lambda _: None
        """Is told who has changed what, on any member. After a restart, it may be told again."""
        self._changes: tuple[Change, ...] = ()
        self._enforce = enforce
        self._state_lock = trio.Lock()
        """Held while state is changed, stored and put in force, but never during a push or pull.
        The callers of `_adopt_*`, `_merge_bans_and_api_keys` and `_store` hold it."""
        self.command_lock = trio.Lock()
        """Runs kicks, unbans and changes of the cluster key one at a time, including their pushes.
        Take it before `_state_lock`."""
        self._may_be_behind = trio.Event()
        """Wakes `_pull_when_behind`."""
        self._store_failed = trio.Event()
        self._has_announced = trio.Event()
        self._ring_changed = trio.Event()
        self._digests_at_last_pull: dict[str, tuple[str, str]] = {}
        """By peer: its digest and ours after the last complete pull from it."""
        self._rate_limits: dict[str, TokenBucket] = {}
        self._last_attempt: dict[str, int] = {}
        """By peer: the sequence number of the last pull from it, until one is complete."""
        self._store_error = ""
        """Why the bans, API keys and model settings in force are not on disk; empty if they are."""
        network.serve(PUSH, self._serve_push)
        network.serve(PULL, self._serve_pull)

    @property
    def digest(self) -> str:
        """A digest of keys and bans that reveals neither."""
        ring = self.ring.generation.to_bytes(6, "big") + self.ring.digest
        lists = (
            self.bans.digest
            + replicated.digest(self.api_keys)
            + self._cluster.model_settings.digest
        )
        return hashlib.sha256(b"pxd access 1" + ring + lists).hexdigest()[:32]

    async def adopt_ticket(self, ticket: Ticket, *, alone: bool) -> None:
        """Adopt the ticket's cluster key. Raises `AccessError`.

        `KeyChange` says which tickets are accepted, and what this node keeps.
        """
        async with self.command_lock, self._state_lock:
            before = self.ring.cluster
            try:
                change = KeyChange(self._files, ticket, alone=alone)
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(change.apply, self._network.peer_id)
                    if change.drops_state:
                        self._reload_tables()
                    await self._adopt_keyring(change.ring, trusts_members=not change.drops_state)
            except IdentityError as error:
                raise AccessError("other_cluster", str(error)) from error
            except OSError as error:
                raise AccessError("storage", explain_rejected_change(error)) from error
            if self.ring.cluster != before:
                # In a new cluster, its settings win over those that this node brings along.
                await self._adopt_settings(self._cluster.model_settings.with_pre_join_stamps())

    def _reload_tables(self) -> None:
        self.bans = read_bans(self._files.bans)
        self._cluster.banned = self.bans.banned
        self.api_keys = read_api_keys(self._files.api_keys)
        self._cluster.model_settings = read_model_settings(self._files.model_settings)
        self._digests_at_last_pull.clear()
        self._changes = ()

    def announce(self, text: str) -> None:
        """Add an act that changes no replicated state to the events of all members, soon."""
        self._note_own_changes([text])
        self._has_announced.set()

    def _note_own_changes(self, texts: Iterable[str]) -> None:
        cluster = self._cluster
        author = cluster.me, cluster.record.name, acting_key.get()
        self._adopt_changes(Change(cluster.now(), *author, text[:MAX_TEXT]) for text in texts)

    def _adopt_changes(self, changes: Iterable[Change]) -> None:
        known = set(self._changes)
        latest = self._cluster.now() + MAX_CLOCK_LEAD_S
        self._changes = merge_changes(known, (change for change in changes if change.at < latest))
        for change in self._changes:
            if change not in known:
                self.on_new_change(change)

    async def change_api_keys(self, *keys: ApiKey) -> Confirmations:
        """Add new API keys, or replace keys by their revocations.

        Raises:
            AccessError: The change cannot be stored. A revocation applies even then.
        """
        revokes = any(key.revoked for key in keys)
        async with self._state_lock:
            if not revokes:
                merged = self.api_keys.merge(keys, MAX_COUNT)
                await _store_before_granting(partial(write_api_keys, self._files.api_keys, merged))
            self._note_own_changes(describe_key_changes(self.api_keys, self.api_keys.merge(keys)))
            await self._merge_bans_and_api_keys((), keys, self._network.peer_id)
        confirmations = await self.publish()
        if revokes:
            self.raise_if_not_stored(f"the key {keys[0].name} is revoked")
        return confirmations

    async def change_model_settings(
        self, change: Callable[[SettingsTable], SettingsTable]
    ) -> Confirmations:
        """Apply `change` to the model settings, and publish the result.

        Raises:
            AccessError: The result cannot be stored. It applies even then.
        """
        async with self._state_lock:
            table = change(self._cluster.model_settings)
            self._note_own_changes(describe_model_changes(self._cluster.model_settings, table))
            await self._adopt_settings(table)
        confirmations = await self.publish()
        self.raise_if_not_stored("the model's settings were changed")
        return confirmations

    async def set_entry(self, entry: ModelEntry) -> None:
        """Publish what a model's name points to, even if storing fails."""
        async with self._state_lock:
            await self._adopt_settings(self._cluster.model_settings.with_entry(entry))
        await self.publish()

    def on_change(self) -> None:
        """Check whether a member's record shows different keys or bans."""
        if self._next_pull_source() is not None:
            self._may_be_behind.set()

    async def run(self) -> None:
        """Fetch keys and bans whenever a member's record shows different ones, and store those
        that could not be stored at first."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_stored)
            nursery.start_soon(self._disconnect_when_grace_ends)
            nursery.start_soon(self._publish_announcements)
            await self._pull_when_behind()

    async def _publish_announcements(self) -> None:
        while True:
            await self._has_announced.wait()
            self._has_announced = trio.Event()
            await self.publish()
            await trio.sleep(ANNOUNCE_INTERVAL_S)

    async def _keep_stored(self) -> None:
        while True:
            await self._store_failed.wait()
            self._store_failed = trio.Event()
            await trio.sleep(STORE_AGAIN_S)
            async with self._state_lock:
                await self._store()

    async def _disconnect_when_grace_ends(self) -> None:
        while True:
            self._ring_changed = trio.Event()
            if not self.ring.grace_remaining_s(self._cluster.now()):
                await self._ring_changed.wait()
                continue
            while remaining_s := self.ring.grace_remaining_s(self._cluster.now()):
                await trio.sleep(min(remaining_s, GRACE_POLL_S))
            self._disconnect_all_but(self._online_members())

    def _online_members(self) -> set[str]:
        return {record.id for record in self._cluster.live_records()}

    def _disconnect_all_but(self, trusted: Set[str]) -> None:
        """End connections that may have been admitted with a key that is no longer valid."""
        for peer in self._network.peers() - trusted:
            self._network.disconnect(peer)

    async def _pull_when_behind(self) -> None:
        while True:
            await self._may_be_behind.wait()
            self._may_be_behind = trio.Event()
            source = self._next_pull_source()
            if source is None:
                continue
            peer, peer_digest = source
            level = logging.DEBUG if peer in self._last_attempt else logging.INFO
            self._last_attempt[peer] = 1 + max(self._last_attempt.values(), default=0)
            try:
                state = await self._network.call(peer, PULL, None, timeout=PUSH_TIMEOUT_S)
                is_complete = await self._merge_state(peer, state)
            except (NetworkError, OSError) as error:
                log.log(level, "could not get keys and bans from %s yet: %s", peer, error)
                is_complete = False
            if is_complete:
                # If they still differ, the peer lacks something and will ask for it.
                self._digests_at_last_pull[peer] = (peer_digest, self.digest)
                del self._last_attempt[peer]
            else:
                await trio.sleep(PULL_RETRY_S)
            self.on_change()

    async def replace_keyring(self, ring: Keyring) -> None:
        """Store and use `ring`, without publishing it. Raises `OSError`."""
        async with self._state_lock:
            await self._adopt_keyring(ring)

    async def set_banned(
        self, node: NodeRef, *, banned: bool, revokes_keys: bool = False
    ) -> Confirmations:
        ban = self.bans.make_entry(
            node.id,
            banned=banned,
            by=self._network.peer_id,
            name=node.name,
            revokes_keys=revokes_keys,
        )
        async with self._state_lock:
            if not banned:
                merged = self.bans.merge((ban,), MAX_COUNT)
                await _store_before_granting(partial(write_bans, self._files.bans, merged))
            keys_before = self.api_keys
            await self._merge_bans_and_api_keys((ban,), (), self._network.peer_id)
            self._note_own_changes(describe_key_changes(keys_before, self.api_keys))
        return await self.publish()

    async def publish(self) -> Confirmations:
        """Push the state to all members. Those not reached will ask once they see this node's
        record."""
        confirmations = Confirmations(confirmed=[], unconfirmed=[])
        state = self._state()
        async with trio.open_nursery() as nursery:
            for peer, member in sorted(self._cluster.members.items()):
                node = NodeRef(id=peer, name=member.record.name)
                if peer == self._network.peer_id or member.state == "left":
                    continue
                if member.is_live:
                    nursery.start_soon(self._push, node, state, confirmations)
                else:
                    confirmations.unconfirmed.append(node)
        confirmations.confirmed.sort(key=NodeRef.by_name)
        confirmations.unconfirmed.sort(key=NodeRef.by_name)
        return confirmations

    async def _push(self, node: NodeRef, state: AccessState, confirmations: Confirmations) -> None:
        try:
            peer_digest = await self._network.call(node.id, PUSH, state, timeout=PUSH_TIMEOUT_S)
        except NetworkError as error:
            log.warning("%s has not confirmed a change of keys or bans: %s", node.id, error)
            confirmations.unconfirmed.append(node)
            return
        confirmations.confirmed.append(node)
        if peer_digest != self.digest:
            self._may_be_behind.set()

    async def _serve_push(self, peer: str, state: AccessState) -> str:
        """Merge a pushed state, and return our digest. Only real changes use up the rate limit."""
        self._refuse_unless_member(peer)
        now = trio.current_time()
        before = self.digest, self._changes
        rate_limit = self._get_rate_limit(peer)
        if not rate_limit.has(now):
            raise CallFailed("too-often", "the sender changes keys and bans too often")
        try:
            await self._merge_state(peer, state)
            if (self.digest, self._changes) != before:
                rate_limit.take(now)
        except OSError as error:
            log.error("cannot store a new cluster key, so it is not used: %s", error)
            raise CallFailed("storage", "cannot store the key") from error
        if self._store_error:
            raise CallFailed("storage", "cannot store bans, API keys and model settings")
        return self.digest

    async def _serve_pull(self, peer: str, _request: None) -> AccessState:
        self._refuse_unless_member(peer)
        return self._state()

    def _get_rate_limit(self, peer: str) -> TokenBucket:
        for gone in self._rate_limits.keys() - self._cluster.members.keys():
            del self._rate_limits[gone]
        return self._rate_limits.setdefault(peer, TokenBucket(CHANGES_PER_S, CHANGES_BURST))

    def _refuse_unless_member(self, peer: str) -> None:
        """Refuse a peer that is banned by now, or that the status does not show as online."""
        if peer in self.bans.banned:
            raise CallFailed("banned", "this machine was kicked out of the cluster")
        if peer not in self._online_members():
            raise CallFailed("unknown", "this machine has not announced itself yet")

    def _state(self) -> AccessState:
        ring = self.ring
        grace = min(ring.grace_remaining_s(self._cluster.now()), MAX_GRACE_S)
        return AccessState(
            key=ring.key,
            generation=ring.generation,
            cluster=ring.cluster,
            previous=ring.previous,
            grace=grace,
            bans=self.bans.entries,
            api_keys=self.api_keys.entries,
            model_settings=self._cluster.model_settings,
            changes=self._changes,
        )

    async def _merge_state(self, peer: str, state: AccessState) -> bool:
        """Merge a member's state into ours. Raises `OSError` if a new key cannot be stored.

        Returns False if some entries are too far ahead of our clock, and must be pulled again.
        """
        max_stamp = self._cluster.max_stamp
        ring_before = self.ring
        ring = Keyring(
            key=state.key,
            generation=state.generation,
            cluster=state.cluster,
            previous=state.previous,
            previous_until=self._cluster.now() + state.grace,
        )
        async with self._state_lock:
            if self.ring != ring_before and ring.key != self.ring.key:
                raise CallFailed("old-key", "the cluster key was replaced meanwhile")
            await self._merge_bans_and_api_keys(state.bans, state.api_keys, peer, max_stamp)
            # The sender may be banned by now. Then take neither its settings nor its key.
            self._refuse_unless_member(peer)
            self._adopt_changes(state.changes)
            settings = self._cluster.model_settings
            await self._adopt_settings(merge_migrated(settings, state.model_settings, max_stamp))
            if ring.generation <= max_stamp and self.ring.is_superseded_by(ring):
                await self._adopt_keyring(ring)
                log.warning("the cluster key was replaced by %s", peer)
        entries = *state.api_keys, *state.model_settings.all_entries
        stamps = [ban.stamp for ban in state.bans] + [entry.stamp for entry in entries]
        return max([ring.generation, *stamps]) <= max_stamp

    async def _merge_bans_and_api_keys(
        self,
        bans: tuple[Ban, ...],
        api_keys: tuple[ApiKey, ...],
        source: str,
        max_stamp: int = MAX_COUNT,
    ) -> None:
        merged_bans = self.bans.merge(bans, max_stamp)
        merged_keys = self.api_keys.merge(api_keys, max_stamp)
        # Not in `kick`: the member that kicks may not have heard of the key yet.
        bans_of_others = (ban for ban in merged_bans.entries if ban.peer != self._network.peer_id)
        merged_keys = merged_keys.apply_bans(bans_of_others)
        if merged_bans != self.bans or merged_keys != self.api_keys:
            # The digest that this node shows must match what is in force.
            with trio.CancelScope(shield=True):
                banned_before = self.bans.banned
                self.bans = merged_bans
                self._cluster.banned = merged_bans.banned
                self.api_keys = merged_keys
                await self._store()
                self._log_change(banned_before, source)
                await self._enforce(self.ring, merged_bans.banned)

    async def _adopt_settings(self, table: SettingsTable) -> None:
        if table != self._cluster.model_settings:
            with trio.CancelScope(shield=True):
                self._cluster.model_settings = table
                await self._store()
                await self._enforce(self.ring, self.bans.banned)
                self._cluster.changed.notify()

    async def _store(self) -> None:
        """Write bans, API keys and settings. A failure sets `_store_error`, and is retried."""
        try:
            await trio.to_thread.run_sync(write_bans, self._files.bans, self.bans)
            await trio.to_thread.run_sync(write_api_keys, self._files.api_keys, self.api_keys)
            table = self._cluster.model_settings
            if table.all_entries:
                await trio.to_thread.run_sync(
                    write_model_settings, self._files.model_settings, table
                )
            self._store_error = ""
        except OSError as error:
            # A ban that is forgotten at the next start beats one that never takes effect.
            if not self._store_error:
                log.error("cannot store bans, API keys or model settings: %s", error)
            self._store_error = error.strerror or str(error)
            self._store_failed.set()

    def raise_if_not_stored(self, change: str) -> None:
        if self._store_error:
            raise AccessError("storage", explain_unsaved_change(change, self._store_error))

    def _log_change(self, before: frozenset[str], source: str) -> None:
        banned = self.bans.banned
        for peers, status in (
            (banned - before, "banned"),
            (before - banned, "no longer banned"),
        ):
            if peers:
                named = ", ".join(sorted(peers)[:MAX_LOGGED_PEERS])
                more = (
                    f" and {len(peers) - MAX_LOGGED_PEERS} more"
                    if len(peers) > MAX_LOGGED_PEERS
                    else ""
                )
                log.warning("%s%s: %s (reported by %s)", named, more, status, source)
        if self._network.peer_id in banned - before:
            log.warning("this machine was kicked out of the cluster")

    async def _adopt_keyring(self, ring: Keyring, *, trusts_members: bool = True) -> None:
        """Store and use `ring`. A node that has missed a rotation cannot know who was kicked."""
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(store_keyring, self._files, ring)
            if ring != self.ring:
                self._disconnect_all_but(self._online_members() if trusts_members else set())
                self._ring_changed.set()
            self.ring = ring
            await self._enforce(self.ring, self.bans.banned)

    def _next_pull_source(self) -> tuple[str, str] | None:
        """Return a member whose digest differs and was not compared yet, and that digest."""
        our_digest = self.digest
        members = self._cluster.members
        for by_peer in (self._digests_at_last_pull, self._last_attempt):
            for peer in by_peer.keys() - members.keys():
                del by_peer[peer]
        # Members whose pull has failed go to the back, so that they do not block the others.
        differing = [
            (self._last_attempt.get(peer, 0), peer, member.record.access_digest)
            for peer, member in members.items()
            if member.is_live
            and member.record.access_digest not in ("", our_digest)
            and self._digests_at_last_pull.get(peer) != (member.record.access_digest, our_digest)
        ]
        if not differing:
            return None
        _, peer, digest = min(differing)
        return peer, digest


async def _store_before_granting(write: Callable[[], None]) -> None:
    """Store a change that grants access, before it takes effect. Raises `AccessError`."""
    try:
        await trio.to_thread.run_sync(write)
    except OSError as error:
        raise AccessError("storage", explain_rejected_change(error)) from error
