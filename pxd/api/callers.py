"""Finds out who sends a request, and keeps each caller within its share of this node.

A caller is an API key, or without one an address. The owner, who has the control token or a
browser that is signed in, has no limits and needs nothing that others could use up.
"""

import base64
import hashlib
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from weakref import WeakValueDictionary

import trio
from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from pxd.api.daemon import Daemon
from pxd.api.http_connection import MAX_CONNECTIONS, ConnectionUsage
from pxd.api.sign_in import SignIn
from pxd.cluster.api_keys import ApiKey
from pxd.cluster.token_bucket import TokenBucket
from pxd.process.open_files import connections_allowed
from pxd.serving.pipeline.quota import Quota
from pxd.serving.requests.generation import InvalidRequest, Overloaded, Tenant

MAX_MEMORY = 192 << 20
"""Bytes that the running requests of all callers may hold. One caller gets half at most."""
MAX_SEQUENCES = 64
"""A key's sequences that run at once, unless it has a limit of its own. Further ones wait."""
MAX_KEYLESS_SEQUENCES = 1024
"""The same for an address without a key, which may be many people's. Its bursts must wait here,
as a pipeline refuses what exceeds its queue."""
MAX_LOAD_WAITERS = 32
"""A caller's requests that follow the loading of a model. Each change in the cluster wakes them
all, so further ones queue behind them."""

REQUEST_S, BYTE_S = 1e-3, 1e-8
"""About how long a request, and each byte of it, keep the event loop busy."""
PIECE_S = 4e-5
"""The same for a piece of a body, however small it is."""
CPU_SHARE, CPU_BURST_S = 0.1, 0.5
"""A caller may use this share of the event loop, and this much at once. Then it has to wait."""
MAX_CHARGE_S = 0.25
"""The process's time includes the work of others, so one request is charged this much at most."""


class CallerQuotas:
    """Tracks each caller's connections, memory, sequences and CPU time on this node."""

    def __init__(self) -> None:
        # Some connections stay free, so that the owner always gets one.
        self.connections = Quota(connections_allowed(MAX_CONNECTIONS) * 7 // 8)
        self.memory = Quota(MAX_MEMORY)
        self.sequences: WeakValueDictionary[str, trio.Semaphore] = WeakValueDictionary()
        self.load_waiters: WeakValueDictionary[object, trio.Semaphore] = WeakValueDictionary()
        self.locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        self._cpu: dict[str, TokenBucket] = {}

    def charge(self, caller: str, seconds: float) -> float:
        """Charge seconds of the event loop. Returns when the caller may go on."""
        now = trio.current_time()
        if caller not in self._cpu:
            # A full bucket is the same as none.
            self._cpu = {name: b for name, b in self._cpu.items() if not b.has(now, CPU_BURST_S)}
            self._cpu[caller] = TokenBucket(CPU_SHARE, CPU_BURST_S)
        self._cpu[caller].charge(now, seconds)
        return self._cpu[caller].ready_at(0)


class Caller:
    """The sender of one request, and what that request holds of its quotas.

    `name` is the same for all its requests. A client has a key, or needs none.
    """

    def __init__(
        self, name: str, key: ApiKey | None, quotas: CallerQuotas, *, owner: bool, asks: bool
    ) -> None:
        self.name, self.key, self.is_owner, self.needs_key = name, key, owner, asks
        self.is_client = owner or key is not None or not asks
        self.is_admitted = owner or (self.is_client and quotas.connections.acquire(name, 1))
        self._quotas = quotas
        self._held = 0

    @property
    def may_load(self) -> bool:
        """Whether its requests may have models loaded."""
        return self.key is None or not self.key.no_load

    @property
    def is_restricted(self) -> bool:
        """Whether it has no say in how long models stay loaded."""
        return self.key is not None and (self.key.no_load or bool(self.key.models))

    def close(self) -> None:
        """Release all that the request holds."""
        if self.is_admitted and not self.is_owner:
            self._quotas.connections.release(self.name, 1)
        if self._held:
            self._quotas.memory.release(self.name, self._held)

    def tenant(self, cache_salt: str = "") -> Tenant:
        """Its tenant in the cluster. A request's own `cache_salt` divides the cache further."""
        salt = b"" if self.key is None or self.key.shares_cache else self.key.hash
        if cache_salt:
            salt = hashlib.sha256(salt.ljust(32) + cache_salt.encode(errors="replace")).digest()
        return Tenant(self.name if self.key else "", salt)

    async def compute(self, seconds: float) -> None:
        """Charge `seconds` of event loop time, and wait while the caller is over its quota."""
        if self.is_owner or (due := self._quotas.charge(self.name, seconds)) <= trio.current_time():
            return
        try:
            await trio.sleep_until(due)
        except trio.Cancelled:
            self._quotas.charge(self.name, -seconds)
            raise

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Run a caller's costly requests one at a time, and charge their processor time."""
        if self.is_owner:
            yield
            return
        async with self._quotas.locks.setdefault(self.name, trio.Lock()):
            await self.compute(0)
            began = time.process_time()
            try:
                yield
            finally:
                self._quotas.charge(self.name, min(time.process_time() - began, MAX_CHARGE_S))

    def hold(self, size: int) -> None:
        """Count `size` bytes until the request ends. Raises `Overloaded`, or `InvalidRequest` if
        no retry could help."""
        if size <= 0 or self.is_owner:
            return
        if self._held + size > MAX_MEMORY // 2:
            raise InvalidRequest(
                f"This request needs more than {MAX_MEMORY >> 21} MiB of this node's memory; send "
                "fewer prompts or images, ask for fewer log probabilities, or stream them"
            )
        if not self._quotas.memory.acquire(self.name, size):
            raise Overloaded(
                "your requests are using their full share of this node's memory; send fewer at "
                "once, or ask for fewer choices, embeddings or log probabilities"
            )
        self._held += size

    def sequences(self) -> list[trio.Semaphore]:
        """Limit the sequences that run at once: those of a key, or else those of this request and
        of its address. A sequence acquires each, in this order."""
        shared = partial(self._quotas.sequences.setdefault, self.name)
        if self.key:
            return [shared(trio.Semaphore(self.key.parallel or MAX_SEQUENCES))]
        own = trio.Semaphore(MAX_SEQUENCES)
        return [own] if self.is_owner else [own, shared(trio.Semaphore(MAX_KEYLESS_SEQUENCES))]

    def load_waiters(self, model: str | None) -> trio.Semaphore:
        """Limits its requests that wait for that model to be loaded."""
        limit = trio.Semaphore(MAX_LOAD_WAITERS)
        return self._quotas.load_waiters.setdefault((self.name, model), limit)


def caller_of(request: Request) -> Caller:
    caller: Caller = request.state.caller
    return caller


class IdentifyCaller:
    """Middleware that finds the caller of each request, for `caller_of`, and slows down one that
    sends more than its share. It refuses nothing: the rules of the routes do.

    A valid key counts also where none is needed.
    """

    def __init__(self, app: ASGIApp, daemon: Daemon, sign_in: SignIn) -> None:
        self._app, self._daemon, self._sign_in = app, daemon, sign_in
        self._quotas = CallerQuotas()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        request = Request(scope)
        caller = request.state.caller = self._caller(request)
        usage: ConnectionUsage = scope["state"].get("usage") or ConnectionUsage()
        usage.key, usage.is_admitted = caller.name if caller.key else "", caller.is_admitted

        async def paced() -> Message:
            message = await receive()
            if size := len(message.get("body", b"")):
                await caller.compute(max(size * BYTE_S, PIECE_S))
            return message

        with closing(caller):
            await caller.compute(REQUEST_S)
            await self._app(scope, paced, send)

    def _caller(self, request: Request) -> Caller:
        key, owner = self._key(request), self._sign_in.controls(request)
        name = key.hash[:16].hex() if key else f"@{request.client.host if request.client else ''}"
        return Caller(
            name, key, self._quotas, owner=owner, asks=self._daemon.sharing.needs_key(request)
        )

    def _key(self, request: Request) -> ApiKey | None:
        scheme, _, credentials = request.headers.get("authorization", "").partition(" ")
        credentials = credentials.strip()
        if scheme.lower() == "basic":
            # For clients that know only a name and a password. The password is the key.
            with suppress(ValueError):
                credentials = base64.b64decode(credentials).decode().partition(":")[2]
        shown = (
            credentials if scheme.lower() in ("basic", "bearer") else "",
            request.headers.get("x-api-key", ""),
        )
        found = (self._daemon.api_keys.find(secret) for secret in shown if secret)
        return next(filter(None, found), None)
