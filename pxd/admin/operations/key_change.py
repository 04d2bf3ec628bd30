"""Decides what a node keeps of its replicated state when it gets its cluster key from outside:
from a ticket, or because the key's file was deleted or replaced.

That state belongs to the cluster in which it arrived. A file of its own names this *origin*, so it
is still known once the key is gone.

- A node that has always been alone keeps everything. If it joins a cluster, that cluster's settings
  may replace its own, so it makes a backup.
- One that leaves its cluster keeps only its models. Its record of usage goes into the backup.
- One that rejoins its cluster with another key drops what a kicked machine may have told it: the
  API keys and bans that others made, and if any machine may be banned, also its own API keys whose
  limits were changed, its model settings, aliases and pins, and its copies of others' usage.

Dropping leaves no tombstones, so it removes nothing from other members. They bring back all that
they know.
"""

import itertools
import logging
from pathlib import Path

import msgspec

from pxd import atomic_write, identity
from pxd.admin.operations import access_files
from pxd.admin.usage.files import COPIES
from pxd.bounds import DECODE_ERRORS
from pxd.cluster.api_keys import ApiKeyTable
from pxd.cluster.bans import BanTable
from pxd.cluster.model_settings import ModelSettings, SettingsTable
from pxd.cluster.replicated import PRE_JOIN_STAMP, Entry
from pxd.identity import Keyring, Ticket
from pxd.p2p.address.address_book import has_saved_peers
from pxd.settings import DataFiles
from pxd.views.formats import format_list, pluralize

log = logging.getLogger(__name__)


class _Origin(msgspec.Struct, frozen=True):
    cluster: bytes = b""
    key_digest: bytes = b""


class _Tables(msgspec.Struct, frozen=True):
    bans: BanTable
    api_keys: ApiKeyTable
    settings: SettingsTable

    @classmethod
    def read(cls, files: DataFiles) -> "_Tables":
        return cls(
            access_files.read_bans(files.bans),
            access_files.read_api_keys(files.api_keys),
            access_files.read_model_settings(files.model_settings),
        )

    def write(self, files: DataFiles) -> None:
        access_files.write_bans(files.bans, self.bans)
        access_files.write_api_keys(files.api_keys, self.api_keys)
        access_files.write_model_settings(files.model_settings, self.settings)

    def count_by_kind(self) -> dict[str, int]:
        models = self.settings.models.values()
        return {
            "API key": sum(1 for key in self.api_keys.entries if not key.revoked),
            "ban": len(self.bans.banned),
            "pin": len(self.settings.choice.names),
            "model setting": sum(map(_count_settings, models)) + len(self.settings.alias_targets),
            "variant": len(self.settings.variants),
        }


def has_been_alone(files: DataFiles) -> bool:
    """Whether this node has never met another member of its cluster."""
    return not has_saved_peers(files.peers) and not files.former_members.exists()


class KeyChange:
    """What starting or joining with `ticket` does to a data directory. Only `apply` changes it.

    All methods block, and raise `OSError` and `IdentityError`.
    """

    def __init__(self, files: DataFiles, ticket: Ticket | None, *, alone: bool) -> None:
        self._files = files
        self._ticket = ticket
        self._stored = identity.read_keyring(files.cluster_key)
        self.ring = identity.choose_keyring(files.cluster_key, ticket, alone=alone)
        origin = _read_origin(files) or _origin_of(self._stored)
        is_same_cluster = origin.cluster == self.ring.cluster
        has_new_key = self.ring.digest != origin.key_digest
        stays_alone = alone and ticket is None
        self.is_leaving = not is_same_cluster and not alone
        self.is_rejoining = is_same_cluster and has_new_key and not stays_alone
        self._is_first_join = alone and ticket is not None and not self.is_rejoining

    @property
    def drops_state(self) -> bool:
        return self.is_leaving or self.is_rejoining

    @property
    def _may_have_bans(self) -> bool:
        # A key file that was copied here does not say whether a machine is banned.
        return self.ring == self._stored or not self._ticket or self._ticket.has_bans

    @property
    def _drops_usage_copies(self) -> bool:
        return self.is_rejoining and self._may_have_bans and (self._files.usage / COPIES).exists()

    def describe_loss(self, own_id: str) -> str:
        """Say what `apply` drops or puts at risk; empty if nothing."""
        if not (self.drops_state or self._is_first_join):
            return ""
        tables = _Tables.read(self._files)
        kept = self._select_kept(tables, own_id)
        if self._is_first_join and _has_changed_since_joining(tables.settings):
            kept = msgspec.structs.replace(kept, settings=SettingsTable())
        num_kept = kept.count_by_kind()
        dropped = [
            pluralize(count - num_kept[kind], kind)
            for kind, count in tables.count_by_kind().items()
            if count > num_kept[kind]
        ]
        if self.is_leaving and self._files.usage.exists():
            dropped.append("record of usage")
        if self._drops_usage_copies:
            dropped.append("the other machines' usage")
        if not dropped:
            return ""
        listed = format_list(dropped, len(dropped))
        if self.is_leaving:
            loss = f"this machine leaves its old cluster, and drops that cluster's {listed}"
        elif self._is_first_join:
            loss = (
                f"this machine has {listed} of its own. Wherever the cluster has set up the same "
                "model or alias, the cluster's count instead"
            )
        else:
            loss = (
                f"this machine had an outdated cluster key, so it drops its copy of {listed}, and "
                "takes the cluster's. Set again what you changed while it was away"
            )
        return f"{loss}. Its models stay. Backup: {self._next_backup_dir()}"

    def apply(self, own_id: str) -> None:
        """Drop the state before storing the key, so that a crash cannot skip that."""
        files = self._files
        self._back_up(own_id)
        if self.drops_state:
            self._drop_state(own_id)
        if self.ring != self._stored:
            store_keyring(files, self.ring)
        else:
            _note_origin(files, self.ring)
        if self._ticket and self._ticket.key not in (self.ring.key, self.ring.previous):
            log.warning(
                "the ticket has an earlier key of this cluster (number %d) than this machine "
                "(number %d) and does not replace it; if the other members still use the earlier "
                "one, stop pxd, rename %s and start it with the ticket again",
                self._ticket.generation + 1,
                self.ring.generation + 1,
                files.cluster_key,
            )

    def _back_up(self, own_id: str) -> None:
        if loss := self.describe_loss(own_id):
            backup_dir = self._next_backup_dir()
            backup_dir.mkdir(parents=True, mode=0o700)
            _Tables.read(self._files).write(DataFiles(backup_dir))
            if self.is_leaving and self._files.usage.exists():
                self._files.usage.rename(DataFiles(backup_dir).usage)
            if self._drops_usage_copies:
                (self._files.usage / COPIES).rename(DataFiles(backup_dir).usage)
            log.warning("%s", loss)

    def _drop_state(self, own_id: str) -> None:
        files = self._files
        self._select_kept(_Tables.read(files), own_id).write(files)
        if self.is_leaving:
            files.peers.unlink(missing_ok=True)
            files.former_members.unlink(missing_ok=True)

    def _select_kept(self, tables: _Tables, own_id: str) -> _Tables:
        # The names keep this node's models. Their stamps lose against the cluster's.
        names = tables.settings.with_pre_join_stamps().names
        only_names = SettingsTable(names=tuple(entry for entry in names if entry.current))
        if self.is_leaving:
            return _Tables(BanTable(), ApiKeyTable(), only_names)
        if not self.is_rejoining:
            return tables
        bans = (ban for ban in tables.bans.entries if ban.by == own_id)
        # Settings and changes of a key's limits name no author, so all of them are suspect once a
        # machine is banned.
        may_have_bans = self._may_have_bans
        keys = (
            key
            for key in tables.api_keys.entries
            if key.revoked or (key.by == own_id and not (key.changed and may_have_bans))
        )
        settings = only_names if may_have_bans else tables.settings
        return _Tables(BanTable(bans), ApiKeyTable(tuple(keys)), settings)

    def _next_backup_dir(self) -> Path:
        paths = (self._files.dropped_state / str(number) for number in itertools.count(1))
        return next(path for path in paths if not path.exists())


def store_keyring(files: DataFiles, ring: Keyring) -> None:
    """Store `ring` as the cluster key, and as the origin of all state. Raises `OSError`."""
    if _read_origin(files) != _origin_of(ring):
        # After a crash or on a full disk, the old origin would make the key look replaced by hand.
        files.state_origin.unlink(missing_ok=True)
    identity.write_keyring(files.cluster_key, ring)
    _note_origin(files, ring)


def _note_origin(files: DataFiles, ring: Keyring) -> None:
    """Note that replicated state arrives under `ring` from now on."""
    origin = _origin_of(ring)
    try:
        if origin != _read_origin(files):
            atomic_write.write_atomically(files.state_origin, msgspec.json.encode(origin))
    except OSError as error:  # A node with a full disk still serves.
        log.warning("cannot write %s: %s", files.state_origin, error)


def _origin_of(ring: Keyring | None) -> _Origin:
    return _Origin(ring.cluster, ring.digest) if ring else _Origin()


def _read_origin(files: DataFiles) -> _Origin | None:
    """Return None without a usable file, as after an update from a version that wrote none."""
    try:
        return msgspec.json.decode(files.state_origin.read_bytes(), type=_Origin)
    except (FileNotFoundError, *DECODE_ERRORS):
        return None


def _has_changed_since_joining(table: SettingsTable) -> bool:
    """Return False if an earlier attempt to join has already made a backup of all this."""
    entries: tuple[Entry, ...] = *table.entries, *table.aliases, *table.pins
    return any(entry.stamp != PRE_JOIN_STAMP for entry in entries)


def _count_settings(settings: ModelSettings) -> int:
    return sum(1 for value in msgspec.structs.astuple(settings) if value is not None)
