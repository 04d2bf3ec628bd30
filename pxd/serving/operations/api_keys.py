"""Creates, lists and revokes API keys, and counts their use.

The keys travel among the members with the cluster key; see
`pxd.serving.operations.replicated_state`. Each node counts what it did for a key since it started.
"""

import secrets
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import msgspec
import trio

from pxd.api_types.operations import ApiKeyView, NewApiKey, RevokedApiKey
from pxd.cluster.api_keys import LAUNCH_PREFIX, MAX_API_KEYS, SECRET_PREFIX, ApiKey, hash_secret
from pxd.cluster.replicated import next_stamp
from pxd.identity import write_private
from pxd.p2p.network import Method, Network, NetworkError
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.operations.replicated_state import AccessError, ReplicatedState
from pxd.serving.requests.generation import KeyRevoked
from pxd.wire import Count

ASK_TIMEOUT_S = 2.0


class KeyUsage(msgspec.Struct, frozen=True, array_like=True):
    """The requests and tokens that one node has served for the key with this hash."""

    hash: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    requests: Count
    tokens: Count


KeyUsageList = Annotated[tuple[KeyUsage, ...], msgspec.Meta(max_length=MAX_API_KEYS)]
GET_USAGE: Method[None, KeyUsageList] = Method("api-keys.used", type(None), KeyUsageList)


class ApiKeys:
    def __init__(
        self, network: Network, cluster: Cluster, replicated_state: ReplicatedState
    ) -> None:
        self._network = network
        self._cluster = cluster
        self._replicated_state = replicated_state
        # Usage at this node, by the key's hash.
        self._requests: Counter[bytes] = Counter()
        self._tokens: Counter[bytes] = Counter()
        self._key_hash_by_scope: dict[trio.CancelScope, bytes] = {}
        """The running `until_revoked` blocks, each with the hash of its key."""
        self._launch_lock = trio.Lock()
        """Keeps concurrent calls of `launch_key` from each creating a key."""
        network.serve(GET_USAGE, self._serve_usage)

    def find(self, secret: str) -> ApiKey | None:
        """Return the valid key with this secret, or None."""
        return self._replicated_state.api_keys.find(secret, self._cluster.now())

    @contextmanager
    def until_revoked(self, key: ApiKey | None) -> Iterator[None]:
        """End the block as soon as `key` is no longer valid. Raises `KeyRevoked` then."""
        with trio.CancelScope() as scope:
            if key is not None:
                self._key_hash_by_scope[scope] = key.hash
            try:
                yield
            finally:
                self._key_hash_by_scope.pop(scope, None)
        if scope.cancelled_caught:
            raise KeyRevoked("the request's API key is no longer valid")

    def on_change(self) -> None:
        """Cancel the `until_revoked` blocks of keys that are no longer valid."""
        if self._key_hash_by_scope:
            valid = {
                key.hash for key in self._replicated_state.api_keys.valid_keys(self._cluster.now())
            }
            for scope, key_hash in self._key_hash_by_scope.items():
                if key_hash not in valid:
                    scope.cancel()

    def count_request(self, key: ApiKey) -> None:
        self._requests[key.hash] += 1

    def spend(self, key: ApiKey, tokens: int) -> None:
        """Count the tokens of a prompt and its output."""
        self._tokens[key.hash] += tokens

    async def create(
        self,
        name: str,
        expires_in: float | None,
        models: tuple[str, ...],
        parallel: int,
        *,
        shares_cache: bool = False,
        no_load: bool = False,
    ) -> NewApiKey:
        """Create and publish a key. `expires_in` is in seconds, and None means never.

        The key is limited to `models`, and to `parallel` sequences at once on each node. With ()
        and 0, the key sets no limits of its own.

        Raises:
            AccessError: The name is blank, taken or reserved, the table is full, or the key cannot
                be stored.
        """
        if not name.strip():
            raise AccessError("bad_name", "a key's name must not be blank; say who will use it")
        if shares_cache and name.startswith(LAUNCH_PREFIX):
            message = f"a key whose name begins with {LAUNCH_PREFIX!r} cannot share its cache"
            raise AccessError("reserved", f"{message}; choose another name")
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
        key = ApiKey(
            revoked=False,
            created=next_stamp(now, table.entries),
            hash=hash_secret(secret),
            name=name,
            by=self._cluster.me,
            expires=0 if expires_in is None else int(now + expires_in),
            models=models,
            parallel=parallel,
            shares_cache=shares_cache,
            no_load=no_load,
        )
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
                await trio.to_thread.run_sync(write_private, path, created.key.encode())
            except OSError as error:
                message = f"cannot save a key in {path}: {error.strerror or error}"
                raise AccessError("storage", message) from error
            return created.key

    async def revoke(self, name: str) -> RevokedApiKey:
        """Revoke the key with this name for good. Raises `AccessError`."""
        valid = self._replicated_state.api_keys.valid_keys(self._cluster.now())
        # Two members may have used a name at the same time.
        matching = [key for key in valid if key.name == name]
        if not matching:
            names = ", ".join(key.name for key in valid[:16]) or "none"
            raise AccessError(
                "unknown_key", f"there is no API key {name!r}; existing keys: {names}"
            )
        revoked = (msgspec.structs.replace(key, revoked=True) for key in matching)
        return RevokedApiKey(
            name=name, confirmations=await self._replicated_state.change_api_keys(*revoked)
        )

    async def views(self) -> list[ApiKeyView]:
        """List the valid keys, with their usage summed over all members that respond."""
        requests = Counter(self._requests)
        tokens = Counter(self._tokens)

        async def add_peer_usage(peer: str) -> None:
            try:
                used = await self._network.call(peer, GET_USAGE, None, timeout=ASK_TIMEOUT_S)
            except NetworkError:
                return  # Its part is missing, as after a restart.
            for usage in used:
                requests[usage.hash] += usage.requests
                tokens[usage.hash] += usage.tokens

        async with trio.open_nursery() as nursery:
            for peer, member in self._cluster.members.items():
                if member.is_live and peer != self._cluster.me:
                    nursery.start_soon(add_peer_usage, peer)
        return [
            ApiKeyView(
                name=key.name,
                created=key.created // 1000,  # From ms to seconds.
                expires=key.expires or None,
                models=key.models,
                parallel=key.parallel or None,
                shares_cache=key.uses_common_cache,
                no_load=key.no_load,
                requests=requests[key.hash],
                tokens=tokens[key.hash],
            )
            for key in self._replicated_state.api_keys.valid_keys(self._cluster.now())
        ]

    async def _serve_usage(self, _peer: str, _request: None) -> KeyUsageList:
        valid = self._replicated_state.api_keys.valid_keys(self._cluster.now())
        return tuple(
            KeyUsage(key.hash, self._requests[key.hash], self._tokens[key.hash]) for key in valid
        )
