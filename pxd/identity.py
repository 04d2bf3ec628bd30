"""Reads and writes a node's keys, tickets, and the state that survives a restart.

There are two keys. The *node key* identifies this machine. The *cluster key* is a secret that all
members share; it can be rotated, so a `Keyring` holds it together with the previous one. A *ticket*
is a line of text that gives a new machine the cluster key, and an *invitation* is a short-lived
code for which a member hands out a ticket.
"""

import base64
import contextlib
import errno
import fcntl
import hashlib
import os
import pwd
import secrets
import shlex
import socket
import time
from pathlib import Path
from typing import Annotated, BinaryIO, Literal, TypedDict

import msgspec

from pxd.atomic_write import write_atomically
from pxd.bounds import DECODE_ERRORS, Count
from pxd.settings import DataFiles
from pxd.text import strip_saved

KEY_BYTES = 32
_NEW_KEY = "pxd then makes a new key"
TICKET_PREFIX = "pxd1"
CLUSTER_BYTES = 8
_PROBES_TIMEOUT_S = 10.0
"""A command holds the lock for an instant, unless it is suspended just then."""

Key = Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
ClusterId = Annotated[bytes, msgspec.Meta(max_length=CLUSTER_BYTES)]


class IdentityError(Exception):
    """A key, ticket or data directory cannot be used; the message says what to do."""


class Ticket(msgspec.Struct, frozen=True, array_like=True):
    """Lets another machine join: it holds the cluster key and the addresses of a member."""

    key: Key
    addresses: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=512)], ...], msgspec.Meta(max_length=32)
    ]
    """Multiaddrs."""
    cluster: ClusterId = b""
    """As in `Keyring`, so that a former member recognizes a later key of its own cluster."""
    generation: Count = 0
    """As in `Keyring`."""
    has_bans: bool = False
    """Whether a machine is banned, which may have reached a member that missed a rotation."""

    def __str__(self) -> str:
        data = base64.urlsafe_b64encode(msgspec.msgpack.encode(self)).rstrip(b"=")
        return TICKET_PREFIX + data.decode()

    @classmethod
    def parse(cls, text: str) -> "Ticket":
        """Decode the result of `str(ticket)`. Raises `IdentityError` for any other text."""
        text = strip_saved(text)
        data = text.removeprefix(TICKET_PREFIX)
        try:
            if not text.startswith(TICKET_PREFIX):
                raise ValueError(f"it does not start with {TICKET_PREFIX}")
            padding = "=" * (-len(data) % 4)
            raw = base64.b64decode(data + padding, altchars=b"-_", validate=True)
            return _ticket_decoder.decode(raw)
        except (ValueError, *DECODE_ERRORS) as error:
            raise IdentityError(
                f"this is not a pxd ticket ({error}); "
                "copy the whole line that `pxd ticket` prints on a member"
            ) from error


_ticket_decoder = msgspec.msgpack.Decoder(Ticket)


InvitationState = Literal["open", "used", "void", "expired"]


class InvitationStatus(msgspec.Struct, frozen=True):
    """The status of an invitation. `used_by` and `wrong` are IP addresses."""

    code: str
    state: InvitationState
    seconds: float
    """How much longer the code works."""
    used_by: str = ""
    wrong: tuple[str, ...] = ()
    """The machines that sent a wrong code."""
    at: tuple[str, ...] = ()
    """With a new code: HOST:PORT of each address of `--announce`."""


class Keyring(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster key and the previous one.

    Of two keyrings the one with the greater (`generation`, digest of the key) wins everywhere, so
    that two simultaneous rotations end with one key.
    """

    key: Key
    generation: Count = 0
    """How often the key has been replaced."""
    cluster: ClusterId = b""
    """Identifies the cluster, and never changes."""
    previous: Key | None = None
    previous_until: float = 0.0
    """When the previous key expires, in seconds since the epoch on this machine."""

    @classmethod
    def first(cls, key: bytes) -> "Keyring":
        """Make the keyring of a new cluster."""
        digest = hashlib.sha256(b"pxd cluster id 1" + key).digest()
        return cls(key=key, cluster=digest[:CLUSTER_BYTES])

    @property
    def order(self) -> tuple[int, bytes]:
        """The sort key of keyrings; the greater one wins."""
        return self.generation, self.digest

    @property
    def digest(self) -> bytes:
        """Distinguishes keys without revealing them."""
        return hashlib.sha256(b"pxd cluster key digest 1" + self.key).digest()

    def keys(self, now: float) -> tuple[bytes, ...]:
        """Return the keys that are valid now, the current one first."""
        if self.previous is not None and self.grace_remaining_s(now) > 0:
            return self.key, self.previous
        return (self.key,)

    def retired_keys(self, now: float) -> tuple[bytes, ...]:
        """Return the expired keys that are still remembered."""
        return (
            (self.previous,)
            if self.previous is not None and self.grace_remaining_s(now) <= 0
            else ()
        )

    def grace_remaining_s(self, now: float) -> float:
        """Return how many seconds the previous key is still valid."""
        return max(0.0, self.previous_until - now) if self.previous is not None else 0.0

    def rotated(self, key: bytes, until: float) -> "Keyring":
        """Return the next keyring, with `key`. The present key stays valid until `until`."""
        return Keyring(
            key=key,
            generation=self.generation + 1,
            cluster=self.cluster,
            previous=self.key,
            previous_until=until,
        )

    def is_superseded_by(self, other: "Keyring") -> bool:
        """Return whether `other`, another member's keyring, should replace this one."""
        return other.order > self.order


class NodeState(msgspec.Struct, frozen=True, kw_only=True):
    """What a node stores across restarts."""

    incarnation: Count = 0
    """Grows with each start, so that this node's new records win. Must never decrease."""
    term: Count = 0
    """The term of the leader election. Must never decrease."""
    models: tuple[Count, str, tuple[str, ...], tuple[str, ...]] | None = None
    """Pins as protocol 21 saved them: a counter, their author, and a `ModelChoice`'s fields."""
    asked: str | None = None
    """The value of `--model`, kept until it is pinned or a user pins something else."""
    last_used: tuple[Count, str] = (0, "")
    """The stamp and the name of the chat model that was used last."""
    preferred: object = msgspec.field(default=None, name="baselines")
    """The last plan's `preferred`, as plain JSON values. The key is that of existing files."""
    drained: bool = False
    drain_forced: bool = False
    drained_until: Annotated[float, msgspec.Meta(ge=0, le=1e11)] = 0.0
    """The state of `pxd drain`. Existing files have two flags for `NodeRecord.drain`."""
    trusted: tuple[str, ...] = ()
    """The sources of models whose remote code may run on this node."""


class StateChanges(TypedDict, total=False):
    """Fields of `NodeState` that change while a node runs."""

    incarnation: int
    term: int
    asked: str | None
    last_used: tuple[int, str]
    preferred: object
    drained: bool
    drain_forced: bool
    drained_until: float
    trusted: tuple[str, ...]


def _read_key(path: Path) -> bytes | None:
    """Return a key, or None without the file. Makes the file private if others have access."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    if len(data) != KEY_BYTES:
        problem = f"{len(data)} bytes instead of {KEY_BYTES}"
        raise IdentityError(explain_unreadable(path, data, problem, _NEW_KEY))
    if path.stat().st_mode & 0o077:
        path.chmod(0o600)
    return data


def read_or_make_key(path: Path) -> bytes:
    """Return the random key at `path`, made at first use."""
    key = _read_key(path)
    if key is None:
        key = secrets.token_bytes(KEY_BYTES)
        write_atomically(path, key)
    return key


def prepare_data_dir(root: Path) -> None:
    """Create the data directory, for its owner alone. Raises `IdentityError` if that fails."""
    try:
        root.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise _unusable_dir_error(root, error) from error


def _unusable_dir_error(root: Path, error: OSError) -> IdentityError:
    return IdentityError(explain_unusable_dir(root, error))


def explain_unusable_dir(root: Path, error: OSError) -> str:
    """Say why a file in the data directory cannot be read or written, and what to do."""
    is_refused = isinstance(error, PermissionError) and error.filename
    if is_refused and (foreign := _explain_owner(root, Path(error.filename))):
        return foreign
    is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
    return (
        f"cannot use the data directory {root}: {error.strerror or error}; "
        f"{'free some space, or ' if is_full else ''}choose another one with --data-dir"
    )


def explain_foreign_files(files: DataFiles) -> str:
    """Name one of pxd's files that only another account can read; "" if there is none.

    A node must not start then, as it would take some of them for damaged, and replace them.
    """
    for path in vars(files).values():
        is_closed = os.path.exists(path) and not os.access(path, os.R_OK)
        if is_closed and (foreign := _explain_owner(files.root, path)):
            return foreign
    return ""


def _explain_owner(root: Path, path: Path) -> str:
    """Name the other account that has `path`, or the folder that it would be in; else ""."""
    path = next(nearest for nearest in (path, *path.parents) if os.path.exists(nearest))
    owner = path.stat().st_uid
    if owner == os.getuid() or not path.is_relative_to(root):
        return ""
    command = shlex.join(["sudo", "chown", "-R", _name_account(os.getuid()), f"{root}/"])
    return (
        f"{path} belongs to the account {_name_account(owner)}; run pxd as that user. If a start "
        f"with sudo has left the files there, take them back: `{command}`"
    )


def _name_account(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def lock_data_dir(path: Path) -> BinaryIO:
    """Lock the data directory. Hold the returned file open while the daemon runs.

    Raises `IdentityError` if another daemon holds it: two daemons must not share an identity.
    """
    file = _open_lock(path)
    deadline = time.monotonic() + _PROBES_TIMEOUT_S
    while not _try_lock(file, fcntl.LOCK_EX):
        if is_locked(path) or time.monotonic() > deadline:
            file.close()
            raise IdentityError(explain_held_lock(path))
        time.sleep(0.01)  # A command is only looking whether pxd runs.
    with contextlib.suppress(OSError):  # The disk may be full or read-only.
        os.pwrite(file.fileno(), f"{socket.gethostname()}\n".encode(), 0)
    return file


def is_locked(path: Path) -> bool:
    """Whether a daemon holds the lock. The system frees it however the daemon ends, so this alone
    says whether pxd runs. Raises `OSError` if the file cannot be read."""
    try:
        with path.open("rb") as file:
            # Only daemons lock it exclusively, so one command does not take another for a daemon.
            return not _try_lock(file, fcntl.LOCK_SH)
    except (FileNotFoundError, NotADirectoryError):
        return False


def _try_lock(file: BinaryIO, kind: int) -> bool:
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def explain_held_lock(path: Path) -> str:
    return explain_foreign_lock(path) or (
        f"pxd is already running with the data directory {path.parent}; see `pxd status`, "
        "stop it with `pxd stop`, or start a second one with its own --data-dir DIR"
    )


def explain_foreign_lock(path: Path) -> str:
    """Return an error if a machine of another name holds the lock, as in a shared home; else ""."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        host = file.readline(256).decode(errors="replace").strip()
        if host.isprintable() and host not in ("", socket.gethostname()) and is_locked(path):
            return (
                f"pxd on {host} is using the data directory {path.parent}, and machines cannot "
                "share one; run this command there, or set PXD_DATA_DIR to a directory on this "
                "machine's own disk. For a service, see `pxd help sharing`"
            )
    return ""


def _open_lock(path: Path) -> BinaryIO:
    try:
        return os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "r+b")
    except OSError as error:
        # A directory that a node has used before may have become read-only.
        try:
            return path.open("rb")
        except OSError:
            raise _unusable_dir_error(path.parent, error) from error


def load_or_create_node_key(path: Path) -> bytes:
    """Return the 32-byte seed of this node's Ed25519 key, made at first use."""
    return read_or_make_key(path)


def choose_keyring(path: Path, ticket: Ticket | None, *, alone: bool = False) -> Keyring:
    """Return the cluster's keys: those of the ticket, else the ones at `path`, else new ones.

    A ticket with a later key of the same cluster wins over the stored key; one with an earlier
    key does not. Raises `IdentityError` if the ticket is for another cluster, unless this node has
    always been `alone` in its own.
    """
    stored = read_keyring(path)
    if ticket is None:
        return stored or Keyring.first(secrets.token_bytes(KEY_BYTES))
    if stored is None:
        return _keyring_from_ticket(ticket)
    if ticket.key in (stored.key, stored.previous):
        return stored
    is_same_cluster = bool(ticket.cluster) and ticket.cluster == stored.cluster
    if not is_same_cluster and not alone:
        raise IdentityError(
            f"this machine already belongs to another cluster (its key is {path}); "
            "to move it to the ticket's cluster, stop pxd, rename that file and join again, "
            "or use another --data-dir"
        )
    if is_same_cluster and ticket.generation < stored.generation:
        return stored
    return _keyring_from_ticket(ticket)


def write_keyring(path: Path, ring: Keyring) -> None:
    """Store the keyring: as the raw key if that was never rotated, and otherwise as JSON."""
    is_first_key = ring == Keyring.first(ring.key)
    write_atomically(
        path, ring.key if is_first_key else msgspec.json.format(msgspec.json.encode(ring))
    )


def _keyring_from_ticket(ticket: Ticket) -> Keyring:
    first = Keyring.first(ticket.key)
    cluster = ticket.cluster or first.cluster
    return msgspec.structs.replace(first, cluster=cluster, generation=ticket.generation)


def read_keyring(path: Path) -> Keyring | None:
    """Read what `write_keyring` stored, if anything. Makes the file private if it is not."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    if path.stat().st_mode & 0o077:
        path.chmod(0o600)
    if len(data) == KEY_BYTES:
        return Keyring.first(data)
    try:
        return msgspec.json.decode(data, type=Keyring)
    except DECODE_ERRORS as error:
        raise IdentityError(explain_unreadable(path, data, error, _NEW_KEY)) from error


def explain_unreadable(path: Path, data: bytes, error: object, without_it: str) -> str:
    """Say what to do about a stored file that this version cannot decode.

    Damage hardly leaves valid JSON. The file may be the only copy, so the advice never deletes it.
    `without_it` says what happens once the file is out of the way.
    """
    try:
        msgspec.json.decode(data)
    except DECODE_ERRORS:
        return f"{path} is damaged ({error}); restore it from a backup, or rename it: {without_it}"
    return (
        f"{path} seems to be from a newer pxd ({error}), and was left as it is; run `pxd update`. "
        "If you have edited the file, undo that"
    )


def read_state(path: Path) -> NodeState:
    """Read the stored state, or return the default if there is none.

    Raises `IdentityError` for a damaged file, because silently resetting counters would be worse.
    """
    try:
        data = path.read_bytes()
        return msgspec.json.decode(data, type=NodeState)
    except FileNotFoundError:
        return NodeState()
    except DECODE_ERRORS as error:
        without_it = "this machine then forgets whether it is drained, and whose code you trust"
        raise IdentityError(explain_unreadable(path, data, error, without_it)) from error


def write_state(path: Path, state: NodeState) -> None:
    write_atomically(path, msgspec.json.format(msgspec.json.encode(state)))
