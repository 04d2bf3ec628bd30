"""Holds the cluster's API keys, in a table that the members exchange and merge.

A key's limits can change, and for each of them the latest change wins. A revocation wins over any
change, and is final. The table keeps the `MAX_API_KEYS` newest keys, revoked or not. If revoked
keys were evicted first, a member that had been away could bring one back as valid.
"""

import hashlib
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Annotated, Literal

import msgspec

from pxd.bounds import MAX_COUNT, Count, Identifier
from pxd.cluster import replicated
from pxd.cluster.bans import Ban

MAX_API_KEYS = 512
MAX_KEY_MODELS = 8
SECRET_PREFIX = "pxd-"
"""Begins the secret of every key."""
LAUNCH_PREFIX = "launch@"
"""Begins the name of the key that a machine keeps for `pxd launch`."""

KEY_LIMITS = {
    "role": "role",
    "expires": "expires",
    "models": "models",
    "parallel": "parallel",
    "tokens_per_day": "tokens-per-day",
    "max_tokens": "max-tokens",
    "no_load": "no-load",
    "shares_cache": "share-cache",
}
"""The fields of `ApiKey` that can change, each with its option of `pxd key`. `ApiKey.stamps` is
stored in this order."""

Role = Literal["user", "metrics", "admin"]
KeyName = Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
KeyModels = Annotated[tuple[Identifier, ...], msgspec.Meta(max_length=MAX_KEY_MODELS)]


class ApiKey(msgspec.Struct, frozen=True, array_like=True, order=True):
    """What the members store about an API key: its hash and its limits, but not the secret."""

    revoked: bool
    created: Count
    """In milliseconds since the epoch, and greater than that of all earlier keys."""
    hash: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    name: KeyName
    by: Identifier
    """The member on which it was made."""
    expires: Count = 0
    """In seconds since the epoch; 0 for never."""
    models: KeyModels = ()
    """The only models that it may use; empty for all."""
    parallel: Count = 0
    """The maximum number of sequences at once on each node; 0 for no limit of its own."""
    shares_cache: bool = False
    """Whether it was made with `--share-cache`. Read `uses_common_cache` instead."""
    no_load: bool = False
    """Whether it may use only models that are loaded."""
    changed: Count = 0
    """When its limits last changed, in milliseconds since the epoch; 0 if they never have.

    A key that an admin key has made counts as changed, since `by` is not its true author.
    """
    tokens_per_day: Count = 0
    """Its budget of uncached input and output tokens, in the whole cluster; 0 for none."""
    max_tokens: Count = 0
    """The most output tokens of one completion; 0 for no limit."""
    role: Role = "user"
    stamps: Annotated[tuple[Count, ...], msgspec.Meta(max_length=len(KEY_LIMITS))] = ()
    """When each of the `KEY_LIMITS` was last set. Empty if that is `changed` for all."""

    @property
    def id(self) -> str:
        """Tells keys apart, also those with the same name, and reveals nothing of the secret."""
        return self.hash[:16].hex()

    @property
    def uses_common_cache(self) -> bool:
        """Whether it shares cached prompts with the other keys that have `--share-cache`.

        Earlier versions set `shares_cache` on launch keys unasked.
        """
        return self.shares_cache and not self.name.startswith(LAUNCH_PREFIX)

    def with_limits(self, stamp: int, limits: Mapping[str, object]) -> "ApiKey":
        """Return the key with some of its `KEY_LIMITS` set at the time `stamp`."""
        stamps = self._get_stamps() | dict.fromkeys(limits, stamp)
        return self._with_fields(limits, stamps)

    def _get_stamps(self) -> dict[str, int]:
        stamps = dict.fromkeys(KEY_LIMITS, self.changed)
        return stamps | dict(zip(KEY_LIMITS, self.stamps, strict=False))

    def _with_fields(self, fields: Mapping[str, object], stamps: Mapping[str, int]) -> "ApiKey":
        times = tuple(stamps[name] for name in KEY_LIMITS)
        # Equal keys need one form, since members compare digests.
        differing = times if len(set(times)) > 1 else ()
        return msgspec.structs.replace(self, **fields, changed=max(times), stamps=differing)

    # The rest implements `replicated.Entry`, which merging needs.

    @property
    def key(self) -> bytes:
        return self.hash

    @property
    def stamp(self) -> int:
        return max(self.created, self.changed, *self.stamps)

    @property
    def retention_priority(self) -> tuple[bool, int]:
        # Evict by age alone; the module's docstring says why.
        return True, self.created

    def merge(self, other: "ApiKey") -> "ApiKey":
        if self == other:
            return self
        versions = [(key, key._get_stamps()) for key in (self, other)]
        fields: dict[str, object] = {"revoked": self.revoked or other.revoked}
        stamps = {}
        for name in KEY_LIMITS:
            # The value breaks ties alike on all nodes.
            writes = ((times[name], getattr(key, name)) for key, times in versions)
            stamps[name], fields[name] = max(writes)
        origin = max(self, other, key=lambda key: (key.created, key.name, key.by))
        return origin._with_fields(fields, stamps)


ApiKeyList = Annotated[tuple[ApiKey, ...], msgspec.Meta(max_length=MAX_API_KEYS)]


def hash_secret(secret: str) -> bytes:
    """Return the SHA-256 of a key. Keys are long and random, so a fast hash is safe."""
    return hashlib.sha256(secret.encode(errors="replace")).digest()


class ApiKeyTable(msgspec.Struct, frozen=True, dict=True):
    entries: ApiKeyList = ()
    """In the order in which they were made."""

    @cached_property
    def _keys_by_hash(self) -> dict[bytes, ApiKey]:
        return {key.hash: key for key in self.entries}

    def valid_keys(self, now: float) -> list[ApiKey]:
        """Return the keys that can be used at `now`, in seconds since the epoch."""
        return [key for key in self.entries if _is_valid(key, now)]

    def find(self, secret: str, now: float) -> ApiKey | None:
        """Return the key for `secret`, or None if it is unknown, revoked or expired."""
        return self.find_by_hash(hash_secret(secret), now)

    def find_even_if_invalid(self, secret: str) -> ApiKey | None:
        return self._keys_by_hash.get(hash_secret(secret))

    def find_by_hash(self, key_hash: bytes, now: float) -> ApiKey | None:
        key = self._keys_by_hash.get(key_hash)
        return key if key and _is_valid(key, now) else None

    def key_evicted_next(self, now: float) -> ApiKey | None:
        """Return the valid key that adding one more key would evict, if there is one."""
        entries = self.entries
        return entries[0] if len(entries) == MAX_API_KEYS and _is_valid(entries[0], now) else None

    def merge(self, others: Iterable[ApiKey], max_stamp: int = MAX_COUNT) -> "ApiKeyTable":
        """Return a new table that also has `others`, except keys changed after `max_stamp`."""
        return ApiKeyTable(replicated.merge(self.entries, others, MAX_API_KEYS, max_stamp))

    def apply_bans(self, bans: Iterable[Ban]) -> "ApiKeyTable":
        """Return a new table without the launch and admin keys of banned nodes, or all theirs."""
        revokes_all = {ban.peer: ban.revokes_keys for ban in bans if ban.banned}
        return self.merge(
            msgspec.structs.replace(key, revoked=True)
            for key in self.entries
            if key.by in revokes_all
            and (revokes_all[key.by] or key.role == "admin" or key.name.startswith(LAUNCH_PREFIX))
        )


def _is_valid(key: ApiKey, now: float) -> bool:
    return not key.revoked and (key.expires == 0 or now < key.expires)
