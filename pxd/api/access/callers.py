"""Finds out who sends a request, and keeps each caller within its share of this node.

A caller is an API key, or without one an address. The owner, who has the control token or a
browser that is signed in, has no limits and needs nothing that others could use up.

Four things are rationed. A caller over its share of connections or memory is refused. One over its
share of sequences (running completions) or of the event loop's CPU time has to wait. `CallerQuotas`
keeps the totals of all callers, and a `Caller` lives for one request.
"""

import base64
import hashlib
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from weakref import WeakValueDictionary

import trio
from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from pxd.api.access.accounts import is_daemons_account
from pxd.api.access.cache_salts import choose_salt
from pxd.api.access.proxies import is_forwarded
from pxd.api.access.refusal_log import RefusalLog
from pxd.api.access.sign_in import SignIn
from pxd.api.daemon import Daemon
from pxd.api.http.http_connection import MAX_CONNECTIONS, ConnectionUsage
from pxd.api_types.inference import BACKGROUND_HEADER
from pxd.cluster.api_keys import ApiKey
from pxd.machine.process.open_files import scale_connection_limit
from pxd.pipeline.quota import Quota
from pxd.scheduler.background import name_quota_holder
from pxd.serving.cluster_state.changes import acting_key
from pxd.serving.requests.generation import InvalidRequest, Overloaded, Tenant
from pxd.settings import is_loopback
from pxd.token_bucket import TokenBucket

MAX_MEMORY = 192 << 20
"""Bytes that the running requests of all callers may hold. One caller gets half at most."""
MAX_SEQUENCES = 64
"""How many sequences a key may run at once, unless it has its own limit. Further ones wait."""
MAX_KEYLESS_SEQUENCES = 1024
"""How many sequences an address without a key may run at once. Many people may share an address.
Their bursts must wait here, because a pipeline refuses what exceeds its queue.
"""
MAX_LOAD_WAITERS = 32
"""How many of a caller's requests may watch a model being loaded. Each change in the cluster wakes
them all, so further ones queue behind them.
"""

# Estimates of how long a request, one byte of it, and the smallest chunk of its body keep the
# event loop busy.
CPU_S_PER_REQUEST = 1e-3
CPU_S_PER_BYTE = 1e-8
MIN_CPU_S_PER_CHUNK = 4e-5

CPU_SHARE = 0.1
"""The fraction of the event loop's time that one caller may use on average."""
CPU_BURST_S = 0.5
"""The event loop time that one caller may use in a burst, before it has to wait."""
MAX_CHARGE_S = 0.25
"""The process's time includes the work of others, so one request is charged this much at most."""


class CallerQuotas:
    """Tracks each caller's connections, memory, sequences and CPU time on this node."""

    def __init__(self) -> None:
        # Some connections stay free, so that the owner always gets one.
        self.connections = Quota(scale_connection_limit(MAX_CONNECTIONS) * 7 // 8)
        self.memory = Quota(MAX_MEMORY)
        # These are weak, so an entry disappears when no request uses it any more.
        self.sequences: WeakValueDictionary[str, trio.CapacityLimiter] = WeakValueDictionary()
        self.load_waiters: WeakValueDictionary[object, trio.CapacityLimiter] = WeakValueDictionary()
        self.locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        self._cpu_buckets: dict[str, TokenBucket] = {}

    def charge(self, caller: str, seconds: float) -> float:
        """Charge `seconds` of event loop time, and return the time when the caller may go on."""
        now = trio.current_time()
        if caller not in self._cpu_buckets:
            # Forget idle callers: their buckets have refilled, and so equal new ones.
            self._cpu_buckets = {
                name: bucket
                for name, bucket in self._cpu_buckets.items()
                if not bucket.has(now, CPU_BURST_S)
            }
            self._cpu_buckets[caller] = TokenBucket(CPU_SHARE, CPU_BURST_S)
        self._cpu_buckets[caller].charge(now, seconds)
        return self._cpu_buckets[caller].ready_at(0)


class Caller:
    """The sender of one request, and what that request holds of its quotas.

    Attributes:
        name: Identifies the caller across requests.
        is_background: Whether the request yields to all others, and so has quotas of its own.
            Only the limit on sequences is shared.
        is_client: Whether the caller has a key, or needs none.
        is_admitted: Whether it is a client and within its share of connections.
    """

    def __init__(
        self,
        name: str,
        key: ApiKey | None,
        quotas: CallerQuotas,
        *,
        salt: bytes,
        is_owner: bool,
        needs_key: bool,
        is_background: bool,
    ) -> None:
        self.name = name
        self.key = key
        self.is_owner = is_owner
        self.needs_key = needs_key
        self.is_background = is_background
        self._holder = name_quota_holder(name, is_background=is_background)
        self.is_client = is_owner or key is not None or not needs_key
        # This takes one of the caller's connections, which `close` gives back.
        self.is_admitted = is_owner or (
            self.is_client and quotas.connections.acquire(self._holder, 1)
        )
        self._salt = salt
        self._quotas = quotas
        self._charged_bytes = 0

    @property
    def may_manage(self) -> bool:
        """Whether the caller is the owner, or has an admin key."""
        return self.is_owner or (self.key is not None and self.key.role == "admin")

    @property
    def may_load(self) -> bool:
        """Whether the caller's requests may load models."""
        return self.key is None or not self.key.no_load

    @property
    def is_restricted(self) -> bool:
        """Whether the caller's key forbids it to control how long models stay loaded."""
        return self.key is not None and (self.key.no_load or bool(self.key.models))

    @property
    def key_limit(self) -> int:
        """How many sequences the caller's key may run at once; 0 without a key."""
        return (self.key.parallel or MAX_SEQUENCES) if self.key else 0

    def apply_limits(self, key: ApiKey) -> None:
        """Take over the present version of the caller's key. If its limit on sequences has risen,
        those that wait start at once. If it has fallen, those that run still finish."""
        self.key = key
        for holder, limit in self._list_sequence_limits().items():
            limiter = self._quotas.sequences.get(holder)
            if limiter is not None and limiter.total_tokens != limit:
                limiter.total_tokens = limit

    def _list_sequence_limits(self) -> dict[str, int]:
        """Return the limits that span the caller's requests, by holder, in the order to wait.

        Background requests count against the caller's limit too. But they first queue for one that
        is smaller by one, so that a chat finds a place, or else is ahead of a job's whole queue.
        """
        limit = self.key_limit or MAX_KEYLESS_SEQUENCES
        background = {self._holder: max(1, limit - 1)} if self.is_background else {}
        return background | {self.name: limit}

    def close(self) -> None:
        """Release all that the request holds."""
        if self.is_admitted and not self.is_owner:
            self._quotas.connections.release(self._holder, 1)
        if self._charged_bytes:
            self._quotas.memory.release(self._holder, self._charged_bytes)

    def tenant(self, cache_salt: str = "") -> Tenant:
        """Return the caller's tenant: its key's id, and the salt of its prefix cache.

        Requests share cached prefixes only if their salts are equal. A request's own `cache_salt`
        splits the caller's cache further.
        """
        salt = self._salt
        if cache_salt:
            salt = hashlib.sha256(salt.ljust(32) + cache_salt.encode(errors="replace")).digest()
        return Tenant(self.name if self.key else "", salt)

    async def charge_cpu(self, seconds: float) -> None:
        """Charge `seconds` of event loop time, and wait while the caller is over its quota."""
        if self.is_owner:
            return
        ready_at = self._quotas.charge(self._holder, seconds)
        if ready_at <= trio.current_time():
            return
        try:
            await trio.sleep_until(ready_at)
        except trio.Cancelled:
            # Refund the time, since the work will not be done.
            self._quotas.charge(self._holder, -seconds)
            raise

    @asynccontextmanager
    async def serialize_and_charge(self) -> AsyncIterator[None]:
        """Run a caller's costly requests one at a time, and charge their processor time."""
        if self.is_owner:
            yield
            return
        async with self._quotas.locks.setdefault(self._holder, trio.Lock()):
            # Wait until earlier requests are paid for.
            await self.charge_cpu(0)
            started_at = time.process_time()
            try:
                yield
            finally:
                self._quotas.charge(
                    self._holder, min(time.process_time() - started_at, MAX_CHARGE_S)
                )

    def charge_memory(self, size: int) -> None:
        """Charge `size` bytes to the caller's memory quota until the request ends.

        Raises:
            Overloaded: The quota is used up for now.
            InvalidRequest: This request alone exceeds the quota, so no retry could help.
        """
        if size <= 0 or self.is_owner:
            return
        max_bytes = MAX_MEMORY // 2
        if self._charged_bytes + size > max_bytes:
            raise InvalidRequest(
                f"This request needs more than {max_bytes >> 20} MiB of this machine's memory; "
                "send fewer prompts or images, ask for fewer log probabilities, or stream them"
            )
        if not self._quotas.memory.acquire(self._holder, size):
            raise Overloaded(
                "your requests are using their full share of this machine's memory; send fewer at "
                "once, or ask for fewer choices, embeddings or log probabilities"
            )
        self._charged_bytes += size

    def get_sequence_limiters(self) -> list[trio.CapacityLimiter]:
        """Return the limiters that a sequence must acquire, in this order, before it runs.

        A key has one limit for all its requests. Without a key, there is a limit for this request
        and, except for the owner, another for the address.
        """
        limiters = [] if self.key else [trio.CapacityLimiter(MAX_SEQUENCES)]
        if self.key or not self.is_owner:
            limiters += (
                self._quotas.sequences.setdefault(holder, trio.CapacityLimiter(limit))
                for holder, limit in self._list_sequence_limits().items()
            )
        return limiters

    def get_load_limiter(self, model: str | None) -> trio.CapacityLimiter:
        """Return the limiter of the caller's requests that wait for `model` to load."""
        limit = trio.CapacityLimiter(MAX_LOAD_WAITERS)
        return self._quotas.load_waiters.setdefault((self._holder, model), limit)


def get_caller(request: Request) -> Caller:
    caller: Caller = request.state.caller
    return caller


class IdentifyCaller:
    """Middleware that finds the caller of each request, for `get_caller`, and slows down one that
    sends more than its share. It refuses nothing: the rules of the routes do.

    A valid key counts also where none is needed.
    """

    def __init__(self, app: ASGIApp, daemon: Daemon, sign_in: SignIn) -> None:
        self._app = app
        self._daemon = daemon
        self._sign_in = sign_in
        self._quotas = CallerQuotas()
        self._refusals = RefusalLog(daemon.api_keys)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        request = Request(scope)
        caller = request.state.caller = self._identify(request)
        is_remote = request.client is not None and not is_loopback(request.client.host)
        is_remote = is_remote or is_forwarded(request)
        # A guest is somebody who presumably cannot run pxd's commands.
        request.state.is_guest = not caller.may_manage and (caller.key is not None or is_remote)
        request.state.may_see_paths = caller.is_owner or (
            caller.key is None and is_daemons_account(request)
        )
        usage: ConnectionUsage = scope["state"].get("usage") or ConnectionUsage()
        usage.key = caller.name if caller.key else ""
        usage.is_admitted = caller.is_admitted

        async def throttled_receive() -> Message:
            message = await receive()
            if size := len(message.get("body", b"")):
                await caller.charge_cpu(max(size * CPU_S_PER_BYTE, MIN_CPU_S_PER_CHUNK))
            return message

        async def logging_send(message: Message) -> None:
            if message["type"] == "http.response.start" and message["status"] >= 400:
                secrets = _list_api_secrets(request)
                self._refusals.on_response(request, message["status"], caller.key, secrets)
            await send(message)

        acting_key.set(caller.key.name if caller.key and not caller.is_owner else "")
        with closing(caller):
            await caller.charge_cpu(CPU_S_PER_REQUEST)
            await self._app(scope, throttled_receive, logging_send)

    def _identify(self, request: Request) -> Caller:
        secrets = _list_api_secrets(request)
        keys = map(self._daemon.api_keys.find, secrets)
        key = next(filter(None, keys), None)
        is_owner = self._sign_in.is_owner(request)
        if key:
            name = key.id
        else:
            address = request.client.host if request.client else ""
            name = f"@{address}"
        return Caller(
            name,
            key,
            self._quotas,
            salt=choose_salt(request, key, secrets, self._daemon.node_id, is_owner=is_owner),
            is_owner=is_owner,
            needs_key=self._daemon.sharing.needs_key(request),
            is_background=request.headers.get(BACKGROUND_HEADER) == "1",
        )


def _list_api_secrets(request: Request) -> list[str]:
    """Return what a request offers as its API key, in any of the headers that may carry one."""
    scheme, _, credentials = request.headers.get("authorization", "").partition(" ")
    credentials = credentials.strip()
    if scheme.lower() == "basic":
        # For clients that know only a name and a password. The password is the key.
        with suppress(ValueError):
            credentials = base64.b64decode(credentials).decode().partition(":")[2]
    elif scheme.lower() != "bearer":
        credentials = ""
    return [secret for secret in (credentials, request.headers.get("x-api-key", "")) if secret]
