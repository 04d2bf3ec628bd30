"""Creates, changes, lists and revokes API keys.

The keys travel among the members with the cluster key; see
`pxd.admin.operations.replicated_state`.
"""

import secrets
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
import trio

from pxd.admin.operations.replicated_state import AccessError, ReplicatedState
from pxd.api_types.operations import (
    ApiKeyView,
    ChangedApiKey,
    KeyLimitsChange,
    NewApiKey,
    RevokedApiKey,
)
from pxd.api_types.usage import UsageReport, UsageRow
from pxd.atomic_write import write_atomically
from pxd.cluster.api_keys import (
    KEY_LIMITS,
    LAUNCH_PREFIX,
    MAX_API_KEYS,
    SECRET_PREFIX,
    ApiKey,
    Role,
    hash_secret,
)
from pxd.cluster.replicated import next_stamp
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.requests.generation import KeyRevoked
from pxd.views.formats import format_list
from pxd.views.messages import with_lines
from pxd.views.usage import sum_tokens


class ApiKeys:
    def __init__(self, cluster: Cluster, replicated_state: ReplicatedState) -> None:
        self._cluster = cluster
        self._replicated_state = replicated_state
        self._blocks: dict[trio.CancelScope, tuple[bytes, Callable[[ApiKey], None]]] = {}
        """The running `until_revoked` blocks, each with the hash of its key and its callback."""
        self._launch_lock = trio.Lock()
        """Keeps concurrent calls of `launch_key` from each creating a key."""
        self._change_lock = trio.Lock()
        """Keeps concurrent changes of one key from undoing each other."""

    def find(self, secret: str) -> ApiKey | None:
        """Return the valid key with this secret, or None."""
        return self._replicated_state.api_keys.find(secret, self._cluster.now())

    def find_even_if_invalid(self, secret: str) -> ApiKey | None:
        return self._replicated_state.api_keys.find_even_if_invalid(secret)

    @contextmanager
    def until_revoked(
        self, key: ApiKey | None, apply_limits: Callable[[ApiKey], None]
    ) -> Iterator[None]:
        """End the block as soon as `key` is no longer valid. Raises `KeyRevoked` then.

        `apply_limits` gets the key's present version, at the start and after each change.
        """
        with trio.CancelScope() as scope:
            if key is not None:
                self._blocks[scope] = key.hash, apply_limits
                self._update_block(scope)
            try:
                yield
            finally:
                self._blocks.pop(scope, None)
        if scope.cancelled_caught:
            raise KeyRevoked("the request's API key is no longer valid")

    def on_change(self) -> None:
        """Bring the `until_revoked` blocks up to date with their keys."""
        for scope in self._blocks:
            self._update_block(scope)

    def _update_block(self, scope: trio.CancelScope) -> None:
        key_hash, apply_limits = self._blocks[scope]
        if key := self._replicated_state.api_keys.find_by_hash(key_hash, self._cluster.now()):
            apply_limits(key)
        else:
            scope.cancel()

    async def create(
        self,
        name: str,
        expires_in: float | None,
        models: tuple[str, ...],
        parallel: int,
        *,
        shares_cache: bool = False,
        no_load: bool = False,
        tokens_per_day: int = 0,
        max_tokens: int = 0,
        role: Role = "user",
        by_admin: bool = False,
    ) -> NewApiKey:
        """Create and publish a key. `expires_in` is in seconds, and None means never.

        The key is limited to `models`, and to `parallel` sequences at once on each node. With ()
        and 0, the key sets no limits of its own. `by_admin` says that an admin key asks for it.

        Raises:
            AccessError: The name is blank, taken or reserved, a limit means nothing for the role,
                the table is full, or the key cannot be stored.
        """
        name = name.strip()
        if not name:
            raise AccessError("bad_name", "a key's name must not be blank; say who will use it")
        if by_admin:
            _check_admin_may_change([], role)
        if shares_cache:
            _check_may_share_cache(name)
        now = self._cluster.now()
        table = self._replicated_state.api_keys
        if any(key.name == name for key in table.valid_keys(now)):
            raise AccessError(
                "exists", f"a key named {name!r} already exists; revoke it, or choose another name"
            )
        # A full table drops its oldest entry, which must not be a valid key.
        if would_be_evicted := table.key_evicted_next(now):
            message = f"the cluster is at its limit of {MAX_API_KEYS} keys"
            raise AccessError("full", f"{message}: revoke {would_be_evicted.name!r} first")
        secret = f"{SECRET_PREFIX}{secrets.token_urlsafe(32)}"
        stamp = next_stamp(now, table.entries)
        key = ApiKey(
            revoked=False,
            created=stamp,
            changed=stamp if by_admin else 0,
            role=role,
            hash=hash_secret(secret),
            name=name,
            by=self._cluster.me,
            expires=_compute_expiry(now, expires_in),
            models=models,
            parallel=parallel,
            shares_cache=shares_cache,
            no_load=no_load,
            tokens_per_day=tokens_per_day,
            max_tokens=max_tokens,
        )
        _check_limits_apply(key, KEY_LIMITS)
        confirmations = await self._replicated_state.change_api_keys(key)
        return NewApiKey(name=name, key=secret, confirmations=confirmations)

    async def launch_key(self, path: Path) -> str:
        """Return the key for `pxd launch`, which is kept at `path` and replaced once it is
        revoked. Raises `AccessError`."""
        async with self._launch_lock:
            try:
                with suppress(FileNotFoundError):
                    secret = path.read_text(errors="replace")
                    if self.find(secret):
                        return secret
                name = f"{LAUNCH_PREFIX}{self._cluster.record.name[:48]}"
                valid = self._replicated_state.api_keys.valid_keys(self._cluster.now())
                if any(key.name == name for key in valid):
                    name += f"-{secrets.token_hex(2)}"
                created = await self.create(name, expires_in=None, models=(), parallel=0)
                await trio.to_thread.run_sync(write_atomically, path, created.key.encode())
            except OSError as error:
                message = f"cannot save a key in {path}: {error.strerror or error}"
                raise AccessError("storage", message) from error
            return created.key

    async def change(self, change: KeyLimitsChange, *, by_admin: bool = False) -> ChangedApiKey:
        """Change a key's limits, and publish them. Raises `AccessError`."""
        async with self._change_lock:
            if by_admin:
                _check_admin_may_change(self.find_by_name(change.name), change.role)
            return await self._change(change)

    async def _change(self, change: KeyLimitsChange) -> ChangedApiKey:
        keys = self.find_by_name(change.name)
        now = self._cluster.now()
        fields = msgspec.structs.asdict(change)
        limits = {name: value for name, value in fields.items() if value is not msgspec.UNSET}
        del limits["name"]
        if limits.get("shares_cache"):
            _check_may_share_cache(change.name)
        if "expires_in" in limits:
            limits["expires"] = _compute_expiry(now, limits.pop("expires_in"))
        if change.role == "admin" and any(key.by != self._cluster.me for key in keys):
            # A kick revokes the admin keys that a machine has made, and would miss this one.
            problem = f"the key {change.name} was made on another machine"
            remedy = "Give it the role admin there, or make a new key with `pxd key create`"
            raise AccessError("forbidden", with_lines(problem, remedy))
        stamp = next_stamp(now, keys)
        keys = [key.with_limits(stamp, limits) for key in keys]
        for key in keys:
            # Its owner might count on a limit that a new admin key brings along.
            _check_limits_apply(key, KEY_LIMITS if change.role == "admin" else limits)
        key = keys[-1]
        return ChangedApiKey(
            name=key.name,
            expires=key.expires or None,
            models=key.models,
            parallel=key.parallel or None,
            shares_cache=key.uses_common_cache,
            no_load=key.no_load,
            tokens_per_day=key.tokens_per_day or None,
            max_tokens=key.max_tokens or None,
            role=key.role,
            confirmations=await self._replicated_state.change_api_keys(*keys),
        )

    def find_by_name(self, name: str) -> list[ApiKey]:
        """Return the valid keys with this name, which two members may have used at the same time.
        Raises `AccessError` if there is none."""
        valid = self._replicated_state.api_keys.valid_keys(self._cluster.now())
        if matching := [key for key in valid if key.name == name]:
            return matching
        names = ", ".join(key.name for key in valid[:16]) or "none"
        raise AccessError("unknown_key", f"there is no API key {name!r}; existing keys: {names}")

    async def revoke(self, name: str, *, by_admin: bool = False) -> RevokedApiKey:
        """Revoke the key with this name for good. Raises `AccessError`."""
        matching = self.find_by_name(name)
        if by_admin:
            _check_admin_may_change(matching)
        revoked = (msgspec.structs.replace(key, revoked=True) for key in matching)
        return RevokedApiKey(
            name=name, confirmations=await self._replicated_state.change_api_keys(*revoked)
        )

    def views(self, report: UsageReport) -> list[ApiKeyView]:
        """List the valid keys, each with its total in `report`."""
        usage: defaultdict[str | None, list[UsageRow]] = defaultdict(list)
        for row in report.usage:
            usage[row.key_id].append(row)
        return [
            ApiKeyView(
                name=key.name,
                created=key.created // 1000,  # From ms to seconds.
                expires=key.expires or None,
                models=key.models,
                parallel=key.parallel or None,
                shares_cache=key.uses_common_cache,
                no_load=key.no_load,
                tokens_per_day=key.tokens_per_day or None,
                max_tokens=key.max_tokens or None,
                role=key.role,
                requests=sum(row.requests for row in usage[key.id]),
                tokens=sum_tokens(usage[key.id]),
            )
            for key in self._replicated_state.api_keys.valid_keys(self._cluster.now())
        ]


def _compute_expiry(now: float, expires_in: float | None) -> int:
    """Return `ApiKey.expires`. None means never."""
    return 0 if expires_in is None else int(now + expires_in)


def _check_limits_apply(key: ApiKey, fields: Iterable[str]) -> None:
    """Refuse those of `fields` that are set, but limit only the use of models."""
    useless = [name for name in fields if name not in ("role", "expires") and getattr(key, name)]
    if useless and key.role != "user":
        options = format_list((f"--{KEY_LIMITS[name]}" for name in useless), len(KEY_LIMITS))
        problem = f"a key with the role {key.role} runs no models, so it cannot have {options}"
        remedy = "Make a separate key for that role. Only --expires limits it"
        raise AccessError("bad_limit", with_lines(problem, remedy))


def _check_admin_may_change(
    keys: Iterable[ApiKey], new_role: Role | msgspec.UnsetType = msgspec.UNSET
) -> None:
    if new_role == "admin" or any(key.role == "admin" for key in keys):
        problem = "Refused: an admin key may neither grant its role nor change a key that has it"
        remedy = "Run this on a machine of the cluster, as the user who started pxd"
        raise AccessError("forbidden", with_lines(problem, remedy))


def _check_may_share_cache(name: str) -> None:
    if name.startswith(LAUNCH_PREFIX):
        message = f"a key whose name begins with {LAUNCH_PREFIX!r} cannot share its cache"
        raise AccessError("reserved", f"{message}; create a key with another name")
