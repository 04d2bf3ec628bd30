"""Has the models of this node's requests loaded, and keeps them loaded while these run.

The node only says in its record what it needs. The leader decides: see `pxd.control.residency`.
"""

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import msgspec
import trio

from pxd.cluster.demand import ModelUse
from pxd.cluster.pipeline_status import readiness
from pxd.cluster.plans import ModelPlan
from pxd.cluster.records import MAX_DEMANDS, ModelDemand
from pxd.serving.cluster import ChangeSignal, Cluster
from pxd.serving.models.stored import stored_models
from pxd.serving.requests.candidates import pipeline_states
from pxd.serving.requests.embedding import check_capability
from pxd.serving.requests.find_model import find_model
from pxd.serving.requests.generation import (
    CannotLoad,
    DeadlineExceeded,
    InvalidRequest,
    LoadForbidden,
    NotReady,
    UnknownModel,
)
from pxd.serving.requests.loadable_models import loadable_name
from pxd.serving.requests.notice import WaitNotice
from pxd.settings import Settings
from pxd.wire import MAX_CONTEXT

STALL_TIMEOUT_S = 600.0
"""How long a request waits for a load that makes no progress."""
HOLD_S = 0.5
"""A model counts as running for so long after a request, so that a client that sends one after the
other does not change the record with each."""
UNLOAD_TIMEOUT_S = 10.0
IDLE_DEMANDS = 4
"""How many models that are no longer loaded stay in the record, to tell what was used last."""
OUTPUT_TOKENS, TOKENS_STEP = 4096, 1024
"""The max output for which a request reserves context while another model waits for memory, and to
what a reservation is rounded up."""


@dataclass(eq=False)
class ModelLease:
    """A request's hold on a model. `model` is its full name, or else what the client wrote."""

    model: str | None
    on_demand: bool = False
    waited: float = 0.0
    """Seconds until the model was loaded."""
    tokens: int = 0


@dataclass
class _Requests:
    """This node's requests for one model."""

    waiting: int = 0
    leases: set[ModelLease] = field(default_factory=set)
    held_until: float = -math.inf
    serial: int = 0
    keep_alive: float | None = None
    """What a request has changed it to, until that is published."""


class ModelLoader:
    """The owner calls `on_change` whenever the plan or a record has changed."""

    def __init__(self, cluster: Cluster, settings: Settings) -> None:
        self._cluster, self._settings = cluster, settings
        self._requests: dict[str, _Requests] = {}
        """The least recently used first."""
        self._serial = 0
        self._ended = ChangeSignal()

    async def run(self) -> None:
        """Publish that models have become idle, until cancelled."""
        while True:
            ended, now = self._ended.event, trio.current_time()
            self.on_change()
            dates = [each.held_until for each in self._requests.values() if each.held_until > now]
            await (trio.sleep_until(min(dates)) if dates else ended.wait())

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
        """Wait until a model that is not pinned is loaded, and keep it so during the block.

        None asks for the default model with that `capability`. The model then stays for
        `keep_alive` seconds; None leaves that as it is. Raises `UnknownModel`, `LoadForbidden`,
        `CannotLoad`, `NotReady` and, at `deadline` on trio's clock, `DeadlineExceeded`.
        """
        name = loadable_name(self._cluster, asked, capability, may_load=may_load)
        if name is None:
            yield ModelLease(asked)  # The ingress says why there is none, or waits for it.
            return
        lease, began = ModelLease(name, not self._is_pinned(name)), trio.current_time()
        if waits := lease.on_demand and not self._is_ready(name):
            self._check(name, may_load=may_load)
            for stored in stored_models(self._cluster.live_records()):
                if stored.name == name:
                    check_capability(name, stored.capabilities, capability)
        requests = self._touch(name, keep_alive if lease.on_demand else None)
        try:
            if waits:
                requests.waiting += 1
                try:
                    self.on_change()
                    deadline = min(deadline, began + self._settings.request_timeout)
                    await self._wait(name, notice, deadline, may_load=may_load)
                finally:
                    requests.waiting -= 1
                    notice.set("")
                lease.waited = trio.current_time() - began
            requests.leases.add(lease)
            self.on_change()
            yield lease
        finally:
            if lease in requests.leases:
                requests.leases.remove(lease)
                requests.held_until = trio.current_time() + HOLD_S
            self.on_change()
            self._ended.notify()

    def reserve(self, lease: ModelLease, prompt_tokens: int, max_tokens: int | None) -> None:
        """Keep other models from taking the context that a running request may need. A model that
        waits already has the better claim, or requests that overlap would starve it."""
        uses = self._cluster.model_uses()
        contested = any(use.waiting for name, use in uses.items() if name != lease.model)
        limit = OUTPUT_TOKENS if contested else MAX_CONTEXT
        tokens = prompt_tokens + min(max_tokens or limit, limit)
        if tokens > lease.tokens:
            lease.tokens = min(math.ceil(tokens / TOKENS_STEP) * TOKENS_STEP, MAX_CONTEXT)
            self.on_change()

    def require_ready(self, lease: ModelLease) -> None:
        """Raises `NotReady` or `UnknownModel` unless the model takes requests: `use` does not wait
        for one that is pinned."""
        cluster = self._cluster
        model = find_model(cluster.plan, lease.model, cluster.choice.sources)
        pipeline_states(model, cluster.members)

    def on_demand_name(self, asked: str) -> str | None:
        """The full name of a model that is loaded on demand, or could be; None for any other."""
        try:
            name = loadable_name(self._cluster, asked, "", may_load=True)
        except UnknownModel:
            return None
        if name is None or self._is_pinned(name) or name in self._cluster.choice.names:
            return None
        return name

    async def unload(self, asked: str | None) -> bool:
        """Have a model unloaded as soon as it has no requests, and wait a little for that. Returns
        whether it was loaded. Raises `UnknownModel`, and `InvalidRequest` if it is pinned."""
        name = loadable_name(self._cluster, asked, "", may_load=True)
        if name is None:
            return False
        if self._is_pinned(name):
            raise InvalidRequest(
                f"{name} is pinned, so it stays loaded; `pxd models stop {name}` unloads it",
                param="keep_alive",
                code="model_pinned",
            )
        if self._planned(name) is None:
            return False
        self._touch(name, 0.0)
        self.on_change()
        with trio.move_on_after(UNLOAD_TIMEOUT_S):
            while self._planned(name) and not self._use(name).keep_alive:
                await self._cluster.changed.event.wait()
        return True

    def _use(self, name: str) -> ModelUse:
        return self._cluster.model_uses().get(name, ModelUse())

    def _planned(self, name: str) -> ModelPlan | None:
        """The model in the plan in force, unless it takes no new requests."""
        model = self._cluster.planned(name)
        return model if model and model.state != "stopped" else None

    def _is_pinned(self, name: str) -> bool:
        model = self._planned(name)
        return not model.on_demand if model else name in self._cluster.choice.names

    def _is_ready(self, name: str) -> bool:
        model, members = self._planned(name), self._cluster.members
        lines = model.all_pipelines if model else ()
        return any(readiness(pipeline, members).ready for pipeline in lines)

    def _touch(self, name: str, keep_alive: float | None) -> _Requests:
        """Note a use of a model."""
        requests = self._requests[name] = self._requests.pop(name, _Requests())
        use = self._use(name)
        if keep_alive is None:
            inherits = use.keep_alive and (use.busy or self._planned(name))
            keep_alive = use.keep_alive if inherits else self._settings.keep_alive_s
        if keep_alive != use.keep_alive:
            requests.keep_alive = keep_alive
        # Others may never see that the model was running, as records are sent at intervals.
        if keep_alive != use.keep_alive or not self._is_running(name, requests):
            requests.serial = self._serial = self._serial + 1
        return requests

    def _check(self, name: str, *, may_load: bool) -> None:
        """Raises a `RequestError` if waiting for a model is of no use."""
        plan, model = self._cluster.plan, self._planned(name)
        if model is None and not may_load:
            raise LoadForbidden(f"{name} is not loaded, and this API key may not load models")
        if reason := dict(plan.refusals if plan else ()).get(name):
            raise CannotLoad(f"{name} cannot be loaded: {reason}")
        # People may have pinned it meanwhile.
        if model and not model.on_demand and model.state == "failed":
            raise CannotLoad(f"{name} cannot be loaded: {model.reason}")

    async def _wait(
        self, name: str, notice: WaitNotice, deadline: float, *, may_load: bool
    ) -> None:
        seen, stalled_at = "", math.inf
        while not self._is_ready(name):
            changed, now = self._cluster.changed.event, trio.current_time()
            self._check(name, may_load=may_load)
            words, answers_run = self._progress(name)
            notice.set(words)
            if words != seen or answers_run:
                seen, stalled_at = words, now + STALL_TIMEOUT_S
            if now >= deadline:
                raise DeadlineExceeded(f"the request's time was over while {words}")
            if now >= stalled_at:
                raise NotReady(f"{words}, but makes no progress; see `pxd status`")
            with trio.move_on_at(min(deadline, stalled_at)):
                await changed.wait()

    def _progress(self, name: str) -> tuple[str, bool]:
        """What a load is at, for people, and whether it waits for requests that are running."""
        cluster = self._cluster
        if model := self._planned(name):
            states = (readiness(line, cluster.members).reason for line in model.pipelines[:1])
            return f"{name} is being loaded: {next(states, model.reason)}", False
        others = (
            each for each in (cluster.plan.models if cluster.plan else ()) if each.name != name
        )
        busy = [each for each in others if self._use(each.name).busy]
        if before := ", ".join(each.name for each in busy if each.on_demand):
            return f"{name} waits for its turn after {before}", True
        if pinned := ", ".join(each.name for each in busy):
            return f"{name} is loaded as soon as the answers of {pinned} leave memory for it", True
        return f"{name} is about to be loaded", False

    def on_change(self) -> None:
        """Bring the demands in this node's record up to date."""
        uses = self._cluster.model_uses()
        before = {each.name: each for each in self._cluster.record.demands}
        demands = []
        for name, requests in self._requests.items():
            old = before.get(name) or ModelDemand(name, serial=0)
            running = self._is_running(name, requests)
            # After the loss of a node, a running request may have to have it loaded again.
            is_planned = self._cluster.planned(name) is not None
            lost = not is_planned and any(each.on_demand for each in requests.leases)
            tokens = max([each.tokens or old.tokens for each in requests.leases] or [old.tokens])
            demand = msgspec.structs.replace(
                old,
                serial=requests.serial,
                waiting=requests.waiting > 0 or lost,
                running=running,
                tokens=tokens if running else 0,
            )
            if demand != old:
                # Another node may have had a later request.
                seconds = uses.get(name, ModelUse()).keep_alive
                seconds = seconds if requests.keep_alive is None else requests.keep_alive
                limit = None if seconds == math.inf else seconds
                demand = msgspec.structs.replace(demand, keep_alive=limit)
            requests.keep_alive = None
            demands.append(demand)
        loaded = {each.name for each in demands if each.running or self._planned(each.name)}
        idle = [each.name for each in demands if not each.waiting and each.name not in loaded]
        for name in idle[:-IDLE_DEMANDS]:
            del self._requests[name]
        # Models that are waited for but do not fit into the record get their turn later.
        demands = [each for each in demands if each.name in self._requests]
        demands.sort(key=lambda each: (each.name not in loaded, not each.waiting, each.name))
        if (published := tuple(demands[:MAX_DEMANDS])) != self._cluster.record.demands:
            self._cluster.update(demands=published)

    def _is_running(self, name: str, requests: _Requests) -> bool:
        if requests.leases or trio.current_time() >= requests.held_until:
            return bool(requests.leases)
        return bool(self._planned(name) and self._use(name).keep_alive)
