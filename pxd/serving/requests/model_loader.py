"""Gets models loaded for this node's requests, and keeps them loaded while the requests run.

The node only publishes its demand in its record. The leader decides: see `pxd.control.residency`.
"""

import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Literal

import msgspec
import trio

from pxd.cluster.demand import ModelUse
from pxd.cluster.records import MAX_DEMANDS, ModelDemand
from pxd.serving.cluster import ChangeSignal, Cluster
from pxd.serving.model_progress import ModelProgress
from pxd.serving.models.stored import stored_models
from pxd.serving.requests.embedding import check_capability
from pxd.serving.requests.find_model import find_model
from pxd.serving.requests.generation import (
    DeadlineExceeded,
    GenerationFailed,
    InvalidRequest,
    LoadForbidden,
    NotReady,
)
from pxd.serving.requests.notice import WaitNotice
from pxd.serving.requests.obstacles import Obstacles
from pxd.settings import Settings
from pxd.views.progress import Progress
from pxd.wire import MAX_CONTEXT, MAX_TIMEOUT_S

FIND_TIMEOUT_S = 30.0
"""How long a request waits until a node that has just started knows the cluster's models."""
STALL_TIMEOUT_S = 600.0
"""How long a request waits for a load that makes no progress."""
PROGRESS_EVERY_S = 1.0
HOLD_S = 0.5
"""A model counts as running for so long after a request, so that a client that sends one after the
other does not change the record with each."""
TOKENIZE_S = 5.0
"""The same between a load and the prompt of a request that has waited for it."""
STOP_GRACE_S = 3.0
"""How long running requests may go on after their model was stopped."""
UNLOAD_TIMEOUT_S = 10.0
IDLE_DEMANDS = 4
"""How many models that are no longer loaded stay in the record, to tell what was used last."""
TOKENS_STEP = 1024
"""To what the context of a running prompt is rounded up, so that the record changes rarely."""


@dataclass(eq=False)
class ModelLease:
    """A client's request for a `model`, by its full name. It holds nothing; its prompts do."""

    model: str
    waited: float = 0.0
    """Seconds until the model was loaded."""
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


@dataclass(eq=False)
class ModelHold:
    """One prompt's hold on a model. It is `running` from the moment that the model can take it
    until a head has computed it, however slowly the client reads."""

    model: str
    changed: Callable[["ModelHold"], None]
    state: Literal["waiting", "running", "released"] = "released"
    tokens: int = 0
    """The context that it needs."""

    def set(self, state: Literal["waiting", "running"], tokens: int) -> None:
        """Say that it needs so many `tokens` now. A running prompt keeps room for its output."""
        tokens += TOKENS_STEP // 2 if tokens and state == "running" else 0
        tokens = min(math.ceil(tokens / TOKENS_STEP) * TOKENS_STEP, MAX_CONTEXT)
        if (state, tokens) != (self.state, self.tokens):
            self.state, self.tokens = state, tokens
            self.changed(self)

    def release(self) -> None:
        if self.state != "released":
            self.state = "released"
            self.changed(self)


@dataclass
class _Requests:
    """This node's requests for one model."""

    leases: set[ModelLease] = field(default_factory=set)
    holds: set[ModelHold] = field(default_factory=set)
    held_until: float = -math.inf
    serial: int = 0
    keep_alive: float | None = None
    """What a request has changed it to, until that is published."""
    stop: int = 0
    stop_until: float = -math.inf
    """`ModelDemand.stop`, and until when it is published."""
    stops: frozenset[tuple[str, int]] = frozenset()
    """Those of `ModelUse.stops` that have taken effect here."""


class ModelLoader:
    """The owner calls `on_change` whenever the plan or a record has changed."""

    def __init__(self, cluster: Cluster, settings: Settings) -> None:
        self._cluster, self._settings = cluster, settings
        self._requests: dict[str, _Requests] = {}
        """The least recently used first."""
        self._serial = 0
        self._ended = ChangeSignal()
        self._obstacles = Obstacles(cluster)
        self.progress = ModelProgress(cluster)

    async def run(self) -> None:
        """Publish that models have become idle, until cancelled."""
        while True:
            ended, now = self._ended.event, trio.current_time()
            self.on_change()
            dates = (t for e in self._requests.values() for t in (e.held_until, e.stop_until))
            with trio.move_on_at(min((date for date in dates if date > now), default=math.inf)):
                await ended.wait()

    @asynccontextmanager
    async def use(
        self,
        asked: str | None,
        notice: WaitNotice,
        *,
        capability: str = "completion",
        keep_alive: float | None = None,
        may_load: bool = True,
        deadline: float = math.inf,
    ) -> AsyncIterator[ModelLease]:
        """Wait until a model serves. The block ends with an error if somebody stops the model.

        None asks for the default model with that `capability`. A model on demand stays for
        `keep_alive` seconds after its last prompt; None leaves that as it is. Raises
        `UnknownModel`, `LoadForbidden`, `CannotLoad`, `NotReady`, `GenerationFailed` and, at
        `deadline` on trio's clock, `DeadlineExceeded`.
        """
        cluster, began = self._cluster, trio.current_time()
        name = await self.find(asked, capability, may_load=may_load, deadline=deadline)
        is_pinned = name in cluster.choice.names
        if not is_pinned and not may_load and self._is_stopped(name):
            raise LoadForbidden(f"{name} was stopped, and this API key may not load models")
        if not is_pinned and not self._is_planned(name):
            if not may_load:
                raise LoadForbidden(f"{name} is not loaded, and this API key may not load models")
            for stored in stored_models(cluster.live_records()):
                if stored.name == name:
                    check_capability(name, stored.capabilities, capability)
        if not self._is_planned(name):
            # The client of a model without requests may be the one that has moved on to this one.
            for other in (each for each in self._requests.values() if not each.leases):
                other.held_until = -math.inf
        lease, hold = ModelLease(name), self.hold(name)
        requests = self._touch(name, None if is_pinned else keep_alive)
        requests.leases.add(lease)
        try:
            with lease.scope:
                try:
                    await self.wait(hold, 0, notice.set, deadline)
                finally:
                    hold.release()
                    notice.set("")
                lease.waited = trio.current_time() - began
                if capability == "completion" and not self._is_encoder(name):
                    cluster.note_used(name)
                yield lease
        finally:
            requests.leases.remove(lease)
            requests.held_until = min(requests.held_until, trio.current_time() + HOLD_S)
            self._ended.notify()
        if lease.scope.cancelled_caught:
            raise GenerationFailed(f"{name} was stopped")

    async def find(
        self,
        asked: str | None,
        capability: str = "completion",
        *,
        may_load: bool = True,
        deadline: float = math.inf,
    ) -> str:
        """As `find_model`, but wait for a node that does not know its models yet: a while, or
        until the client's own `deadline`."""
        with trio.move_on_at(
            deadline if deadline < math.inf else trio.current_time() + FIND_TIMEOUT_S
        ):
            while True:
                changed = self._cluster.changed.event
                try:
                    return find_model(self._cluster, asked, capability, may_load=may_load)
                except NotReady as error:
                    obstacle = error
                await changed.wait()
        if deadline < math.inf:
            raise DeadlineExceeded(f"the request timed out: {obstacle}")
        raise obstacle

    def hold(self, name: str) -> ModelHold:
        """For one prompt. It holds nothing until `wait`, and must be released."""
        return ModelHold(name, self._hold_changed)

    async def wait(
        self,
        hold: ModelHold,
        tokens: int,
        say: Callable[[str, Progress | None], None],
        deadline: float,
    ) -> None:
        """Wait until a pipeline can take a prompt of so many `tokens`, or none ever will for its
        length. The hold is then running. `say` is told what it waits for.

        A `deadline` is the client's own, and also says how long it waits after a failure. Raises
        `CannotLoad`, `NotReady` and `DeadlineExceeded`.
        """
        name, seen, stalled_at = hold.model, "", math.inf
        is_patient = deadline < math.inf
        deadline = min(deadline, trio.current_time() + MAX_TIMEOUT_S)
        while True:
            changed, now = self._cluster.changed.event, trio.current_time()
            obstacle = self._obstacles.of(name, tokens, has_begun=hold.state == "running")
            if obstacle is None:
                return hold.set("running", tokens)
            until = math.inf if is_patient and obstacle.may_pass else obstacle.until
            if now >= until:
                raise obstacle.error
            if obstacle.text != seen or obstacle.is_turn:
                seen, stalled_at = obstacle.text, now + STALL_TIMEOUT_S
            if now >= deadline:
                raise DeadlineExceeded(f"the request timed out: {obstacle.text}")
            if now >= stalled_at:
                raise NotReady(f"{obstacle.text}, but is not making progress; see `pxd status`")
            if obstacle.starts_load or hold.state != "released":
                hold.set("waiting", tokens)  # First, since only an awaited model has progress.
            progress = None if obstacle.is_turn else self.progress.of(name)
            say(obstacle.text, progress)
            again = now + PROGRESS_EVERY_S if progress else math.inf
            with trio.move_on_at(min(until, deadline, stalled_at, again)):
                await changed.wait()

    def stop(self, name: str) -> None:
        """End the requests for a model at all nodes, and have it unloaded unless it is pinned."""
        requests = self._touch(name, 0.0)
        requests.stop = self._serial = self._serial + 1
        requests.stop_until = trio.current_time() + UNLOAD_TIMEOUT_S
        self.on_change()
        self._ended.notify()

    def keep(self, name: str) -> None:
        """Keep a loaded model for the usual idle time, as if a request had just used it."""
        if self._is_planned(name):
            self._touch(name, None)
            self.on_change()

    async def unload(self, asked: str | None) -> None:
        """Have a model unloaded as soon as it has no requests, and wait a little for that. Raises
        as `find`, and `InvalidRequest` if it is pinned."""
        name = await self.find(asked)
        if name in self._cluster.choice.names:
            raise InvalidRequest(
                f"{name} is pinned, so it stays loaded; `pxd stop {name}` unloads it",
                param="keep_alive",
                code="model_pinned",
            )
        if self._is_planned(name):
            self._touch(name, 0.0)
            self.on_change()
        with trio.move_on_after(UNLOAD_TIMEOUT_S):
            while self._is_planned(name) and not self._use(name).keep_alive:
                await self._cluster.changed.event.wait()

    def _use(self, name: str) -> ModelUse:
        return self._cluster.model_uses().get(name, ModelUse())

    def _is_planned(self, name: str) -> bool:
        """Whether the plan in force has a model, and it takes new requests."""
        model = self._cluster.planned(name)
        return model is not None and model.state != "stopped"

    def _is_stopped(self, name: str) -> bool:
        """Whether a model was just stopped, and no request has asked for it since. It stays in
        the plan until its running requests have ended."""
        use = self._use(name)
        return bool(use.stops) and not use.keep_alive

    def _is_encoder(self, name: str) -> bool:
        model = self._cluster.planned(name)
        return model is not None and bool(model.encoder)

    def _touch(self, name: str, keep_alive: float | None) -> _Requests:
        """Note a use of a model."""
        use = self._use(name)
        requests = self._requests.pop(name, None) or _Requests(stops=use.stops)
        self._requests[name] = requests
        if keep_alive is None:
            inherits = use.keep_alive and (use.busy or self._is_planned(name))
            keep_alive = use.keep_alive if inherits else self._settings.keep_alive_s
        if keep_alive != use.keep_alive:
            requests.keep_alive = keep_alive
        # Others may never see that the model was running, as records are sent at intervals.
        if keep_alive != use.keep_alive or not self._is_running(name, requests):
            requests.serial = self._serial = self._serial + 1
        return requests

    def _hold_changed(self, hold: ModelHold) -> None:
        requests = self._requests.get(hold.model) or self._touch(hold.model, None)
        if hold.state == "released":
            requests.holds.remove(hold)
            # Without tokens, it has only waited for the model, and its prompt is yet to come.
            requests.held_until = trio.current_time() + (HOLD_S if hold.tokens else TOKENIZE_S)
            self._ended.notify()
        else:
            requests.holds.add(hold)
        if self._demand(hold.model, requests) not in self._cluster.record.demands:
            self.on_change()

    def on_change(self) -> None:
        """Bring the demands in this node's record up to date, and obey commands to stop."""
        self._obstacles.on_change()
        self.progress.on_change()
        demands = []
        for name, requests in self._requests.items():
            self._end_stopped(name, requests)
            demands.append(self._demand(name, requests))
            requests.keep_alive = None
        loaded = {e.name for e in demands if e.running or e.stop or self._is_planned(e.name)}
        idle = [each.name for each in demands if not each.waiting and each.name not in loaded]
        for name in idle[:-IDLE_DEMANDS]:
            if not self._requests[name].leases:
                del self._requests[name]
        # Models that are waited for but do not fit into the record get their turn later.
        demands = [each for each in demands if each.name in self._requests]
        demands.sort(key=lambda each: (each.name not in loaded, not each.waiting, each.name))
        if (published := tuple(demands[:MAX_DEMANDS])) != self._cluster.record.demands:
            self._cluster.update(demands=published)

    def _end_stopped(self, name: str, requests: _Requests) -> None:
        stops = self._use(name).stops
        if stops - requests.stops:
            grace = STOP_GRACE_S if any(e.state == "running" for e in requests.holds) else 0.0
            for lease in requests.leases:
                lease.scope.deadline = min(lease.scope.deadline, trio.current_time() + grace)
            if requests.leases or trio.current_time() < requests.held_until:
                # A request may have renewed the keep-alive while the stop was on its way here.
                requests.keep_alive = 0.0
                requests.serial = self._serial = self._serial + 1
        requests.stops = stops

    def _demand(self, name: str, requests: _Requests) -> ModelDemand:
        published = (each for each in self._cluster.record.demands if each.name == name)
        old = next(published, ModelDemand(name, serial=0))
        waiting = any(hold.state == "waiting" for hold in requests.holds)
        tokens = max((hold.tokens for hold in requests.holds), default=0)
        demand = msgspec.structs.replace(
            old,
            serial=requests.serial,
            waiting=waiting,
            running=self._is_running(name, requests),
            tokens=tokens if tokens or (waiting and not self._is_planned(name)) else old.tokens,
            stop=requests.stop if trio.current_time() < requests.stop_until else 0,
        )
        if demand == old:
            return old
        # Another node may have had a later request.
        seconds = self._use(name).keep_alive if requests.keep_alive is None else requests.keep_alive
        return msgspec.structs.replace(demand, keep_alive=None if seconds == math.inf else seconds)

    def _is_running(self, name: str, requests: _Requests) -> bool:
        if any(hold.state == "running" for hold in requests.holds):
            return True
        is_held = trio.current_time() < requests.held_until
        return is_held and self._is_planned(name) and bool(self._use(name).keep_alive)
