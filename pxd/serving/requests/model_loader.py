"""Gets models loaded for this node's requests, and keeps them loaded while the requests run.

The node only publishes its demand in its record. The leader decides: see `pxd.control.residency`.

Each API request has a `ModelLease`, and each of its prompts a `ModelHold` that keeps the model
loaded (see `model_hold.py`).

`ModelLoader.on_change` sums up each model's holds in a `ModelDemand`, and publishes it. Each change
of the record is gossiped to all nodes, so demands are rounded and delayed to change rarely. The
demands of all nodes together are a model's `ModelUse`.

A *pinned* model stays loaded. Any other is loaded *on demand*, and unloaded once it has been idle
for its *keep-alive* time, in seconds: 0 means at once, and infinity never. Points in time are on
trio's clock.
"""

import math
import shlex
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import msgspec
import trio

from pxd.api_types.status import Progress
from pxd.bounds import MAX_TIMEOUT_S
from pxd.cluster.demand import ModelUse
from pxd.cluster.records import MAX_DEMANDS, ModelDemand, WaitingPrompt
from pxd.cluster.reports import OVERLOADED_S, IngressQueue
from pxd.serving.cluster_state.view import ChangeSignal, Cluster
from pxd.serving.model_state.progress import ModelProgress
from pxd.serving.requests.find_model import default_name, find_model
from pxd.serving.requests.generation import (
    DeadlineExceeded,
    GenerationFailed,
    InvalidRequest,
    LoadForbidden,
    NotReady,
)
from pxd.serving.requests.inputs.embedding import check_capability
from pxd.serving.requests.model_hold import Backlog, ModelHold, ModelLease
from pxd.serving.requests.notice import WaitNotice
from pxd.serving.requests.obstacles import Obstacles
from pxd.settings import Settings
from pxd.store.stored import stored_models
from pxd.views.formats import format_duration
from pxd.views.messages import first_line, with_lines

FIND_TIMEOUT_S = 30.0
"""How long a request waits until a node that has just started knows the cluster's models."""
STALL_TIMEOUT_S = 600.0
"""How long a request waits for a load that makes no progress."""
PROGRESS_EVERY_S = 1.0
LINGER_S = 0.5
"""A model counts as running for this long after a request, so that back-to-back requests do not
change the record."""
TOKENIZE_LINGER_S = 5.0
"""A model counts as running for this long after a wait for it, until the prompt arrives."""
STOP_GRACE_S = 3.0
"""How long running requests may go on after their model was stopped."""
UNLOAD_TIMEOUT_S = 10.0
MAX_IDLE_DEMANDS = 4
"""How many unloaded models stay in the record, to show which were used last."""


@dataclass
class _ModelRequests:
    """This node's requests for one model."""

    leases: set[ModelLease] = field(default_factory=set)
    holds: set[ModelHold] = field(default_factory=set)
    linger_until: float = -math.inf
    """Until when the model counts as running without a hold; see `LINGER_S`."""
    serial: int = 0
    """Changes to tell other nodes of a request that would change no other field of the demand."""
    pending_keep_alive: float | None = None
    """A new keep-alive time in seconds that has yet to be published."""
    stop_serial: int = 0
    """The serial of the latest stop command at this node. It is published until `stop_until`."""
    stop_until: float = -math.inf
    handled_stops: frozenset[tuple[str, int]] = frozenset()
    """The stop commands of all nodes (`ModelUse.stops`) that have taken effect here."""


class ModelLoader:
    """Publishes this node's demand for models, and lets requests wait until theirs is loaded.

    The owner calls `on_change` whenever the plan or a record has changed.
    """

    def __init__(
        self, cluster: Cluster, settings: Settings, expect: Callable[[str], None] = lambda _: None
    ) -> None:
        """`expect` is told the names that requests ask for before there is a plan."""
        self._expect = expect
        self._cluster = cluster
        self._settings = settings
        self._requests: dict[str, _ModelRequests] = {}
        """By model name, the least recently used first."""
        self._serial = 0
        self._timers_changed = ChangeSignal()
        """Wakes `run` when a `linger_until` or a `stop_until` has changed."""
        self._obstacles = Obstacles(cluster)
        self.progress = ModelProgress(cluster)
        self.backlogs: set[Backlog] = set()
        self._queued_since: dict[tuple[str, int], float] = {}

    def poll_queues(self) -> list[IngressQueue]:
        """Count the requests that wait here, the longest queue first. Call it regularly."""
        counts = Counter[tuple[str, int]]()
        for backlog in self.backlogs:
            counts[backlog.model, backlog.key_limit] += backlog.count
        for name, requests in self._requests.items():
            for hold in requests.holds:
                if hold.is_interrupted and hold.state == "waiting":
                    counts[name, 0] += 1
        now = trio.current_time()
        # A job keeps requests waiting on purpose, which is no overload.
        limited = {
            (backlog.model, backlog.key_limit)
            for backlog in self.backlogs
            if backlog.count and backlog.key_limit and not backlog.is_background
        }
        self._queued_since = {key: self._queued_since.get(key, now) for key in limited}
        overloaded = {key for key, at in self._queued_since.items() if now >= at + OVERLOADED_S}
        return [
            IngressQueue(name, count, limit, (name, limit) in overloaded)
            for (name, limit), count in counts.most_common()
            if count
        ]

    async def run(self) -> None:
        """Publish that models have become idle, until cancelled."""
        while True:
            changed = self._timers_changed.event
            now = trio.current_time()
            self.on_change()
            with trio.move_on_at(self._next_expiry(now)):
                await changed.wait()

    def _next_expiry(self, now: float) -> float:
        """Return when the next `linger_until` or `stop_until` passes."""
        expiries: list[float] = []
        for requests in self._requests.values():
            expiries += [requests.linger_until, requests.stop_until]
        return min((expiry for expiry in expiries if expiry > now), default=math.inf)

    @asynccontextmanager
    async def use(
        self,
        requested_name: str | None,
        notice: WaitNotice,
        *,
        capability: str = "completion",
        keep_alive: float | None = None,
        may_load: bool = True,
        deadline: float = math.inf,
        used_as: str = "",
    ) -> AsyncIterator[ModelLease]:
        """Wait until a model serves, and run the `async with` block under a lease on it.

        Args:
            requested_name: None for the default model with `capability`.
            notice: Is set to the reason while the request waits.
            keep_alive: How many seconds an on-demand model stays loaded after its last prompt.
                None keeps the current value.
            may_load: Whether the request's API key may load models.
            deadline: The client's deadline, on trio's clock.
            used_as: The name that the request has given, if the model only serves that.

        Raises:
            LoadForbidden: The model would have to be loaded, and `may_load` is false.
            InvalidRequest: The model would have to be loaded, and lacks the `capability`.
            GenerationFailed: Somebody stopped the model, which cancels the block.
            UnknownModel, CannotLoad, NotReady, DeadlineExceeded: See `find` and `wait_until_ready`.
        """
        cluster = self._cluster
        began = trio.current_time()
        name = await self.find(requested_name, capability, may_load=may_load, deadline=deadline)
        is_pinned = cluster.is_pinned(name)
        if not is_pinned:
            self._check_on_demand(name, capability, may_load=may_load)
        if not self._is_planned(name):
            self._release_idle_models()

        lease = ModelLease(name)
        hold = self.create_hold(name)
        requests = self._mark_used(name, None if is_pinned else keep_alive)
        requests.leases.add(lease)
        # A request that only loads the model has no prompt to come, so it counts as the shortest.
        tokens = 0 if capability or cluster.status(name).ready_pipeline_ids else 1
        try:
            with lease.scope:
                try:
                    await self.wait_until_ready(hold, tokens, notice.set, deadline)
                finally:
                    hold.release()
                    notice.set("")
                lease.waited_s = trio.current_time() - began
                if capability == "completion" and not self._is_encoder(name):
                    cluster.mark_model_used(used_as or name)
                yield lease
        finally:
            requests.leases.remove(lease)
            # No further prompt will come under this lease, so cut `TOKENIZE_LINGER_S` short.
            requests.linger_until = min(requests.linger_until, trio.current_time() + LINGER_S)
            self._timers_changed.notify()
        if lease.scope.cancelled_caught:
            raise GenerationFailed(f"{name} was stopped")

    def _check_on_demand(self, name: str, capability: str, *, may_load: bool) -> None:
        """Refuse a request that would cause a forbidden or a useless load."""
        if not may_load and self._is_stopped(name):
            raise LoadForbidden(f"{name} was stopped, and this API key may not load models")
        if self._is_planned(name):
            return
        if not may_load:
            raise LoadForbidden(f"{name} is not loaded, and this API key may not load models")
        for stored in stored_models(self._cluster.live_records()):
            if stored.name == name:
                is_gguf = stored.details.format == "gguf"
                check_capability(name, stored.capabilities, capability, is_gguf=is_gguf)

    def _release_idle_models(self) -> None:
        """End `LINGER_S` early for models without requests: their client may have switched
        models."""
        for requests in self._requests.values():
            if not requests.leases:
                requests.linger_until = -math.inf

    async def find(
        self,
        requested_name: str | None,
        capability: str = "completion",
        *,
        may_load: bool = True,
        permitted: Sequence[str] = (),
        deadline: float = math.inf,
    ) -> str:
        """Return a model's full name, as `find_model` does, but wait while that raises `NotReady`.

        The wait ends at the client's `deadline` with `DeadlineExceeded`. Without a deadline, it
        ends after `FIND_TIMEOUT_S` with `NotReady`.
        """
        if self._cluster.plan is None and requested_name and may_load:
            self._expect(requested_name)
        has_deadline = deadline < math.inf
        give_up_at = deadline if has_deadline else trio.current_time() + FIND_TIMEOUT_S
        with trio.move_on_at(give_up_at):
            while True:
                changed = self._cluster.changed.event
                try:
                    return find_model(
                        self._cluster,
                        requested_name,
                        capability,
                        may_load=may_load,
                        permitted=permitted,
                    )
                except NotReady as error:
                    last_error = error
                await changed.wait()
        if has_deadline:
            raise DeadlineExceeded(f"the request timed out: {last_error}")
        raise last_error

    async def find_default(
        self, capability: str, *, may_load: bool, permitted: Sequence[str]
    ) -> str:
        """Wait as `find` does for the default, and return its name, which may be a variant's."""
        await self.find(None, capability, may_load=may_load, permitted=permitted)
        return default_name(self._cluster, capability, may_load=may_load, permitted=permitted)

    def create_hold(self, name: str) -> ModelHold:
        """Return a hold for one prompt. It takes effect in `wait_until_ready`; the caller must
        release it."""
        return ModelHold(name, self._on_hold_changed)

    async def wait_until_ready(
        self,
        hold: ModelHold,
        tokens: int,
        report_wait: Callable[[str, Progress | None], None],
        deadline: float,
    ) -> None:
        """Wait until a pipeline can take a prompt, and then set its hold to "running".

        This also returns if the prompt is too long for any pipeline. The caller checks for that.

        Args:
            tokens: The context that the prompt needs; 0 waits only until it can be tokenized.
            report_wait: Is called with the reason for the wait, and the progress of a load.
            deadline: The client's deadline, or infinity. It replaces the usual limit on how long
                a request waits for an outage to end.

        Raises:
            CannotLoad, NotReady: Waiting longer is of no use; see `Obstacles`.
            DeadlineExceeded: The deadline has passed.
        """
        name = hold.model
        has_deadline = deadline < math.inf
        deadline = min(deadline, trio.current_time() + MAX_TIMEOUT_S)
        began = trio.current_time()
        last_reason = ""
        stalled_at = math.inf
        while True:
            changed = self._cluster.changed.event
            now = trio.current_time()
            obstacle = self._obstacles.find(hold, tokens, waiting_since=began)
            if obstacle is None:
                hold.set("running", tokens)
                return

            # Three limits end the wait: the obstacle's own, the deadline, and a lack of progress.
            give_up_at = math.inf if has_deadline and obstacle.is_temporary else obstacle.give_up_at
            if now >= give_up_at:
                raise obstacle.error
            # A new reason counts as progress.
            if obstacle.text != last_reason or obstacle.awaits_turn:
                last_reason = obstacle.text
                stalled_at = now + STALL_TIMEOUT_S
            if now >= deadline:
                raise DeadlineExceeded(f"the request timed out: {obstacle.text}")
            if now >= stalled_at:
                raise NotReady(
                    with_lines(
                        f"{first_line(obstacle.text)}, but is not making progress",
                        "See why: `pxd status`",
                    )
                )

            if obstacle.starts_load or hold.state != "released":
                hold.set("waiting", tokens)  # First, since only an awaited model has progress.
            progress = None if obstacle.awaits_turn else self.progress.poll_for_request(name)
            text = obstacle.text
            if give_up_at < math.inf:
                limit = format_duration(max(1, round(min(give_up_at, deadline) - began)))
                text = with_lines(text, f"The request waits up to {limit}")
            report_wait(text, progress)
            next_report_at = now + PROGRESS_EVERY_S if progress else math.inf
            with trio.move_on_at(min(give_up_at, deadline, stalled_at, next_report_at)):
                await changed.wait()

    def stop(self, name: str) -> None:
        """End the requests for a model at all nodes, and have it unloaded unless it is pinned."""
        requests = self._mark_used(name, keep_alive=0.0)
        requests.stop_serial = self._next_serial()
        requests.stop_until = trio.current_time() + UNLOAD_TIMEOUT_S
        self.on_change()
        self._timers_changed.notify()

    def renew_keep_alive(self, name: str) -> None:
        """Keep a loaded model for the usual idle time, as if a request had just used it."""
        if self._is_planned(name):
            self._mark_used(name, keep_alive=None)
            self.on_change()

    async def unload(self, requested_name: str | None) -> None:
        """Have a model unloaded once it has no requests, and wait up to `UNLOAD_TIMEOUT_S`.

        Raises `InvalidRequest` if the model is pinned, and otherwise as `find` does.
        """
        name = await self.find(requested_name)
        if self._cluster.is_pinned(name):
            raise InvalidRequest(
                f"{name} is pinned, so it stays loaded; `pxd stop {shlex.quote(name)}` unloads it",
                param="keep_alive",
                code="model_pinned",
            )
        if self._is_planned(name):
            self._mark_used(name, keep_alive=0.0)
            self.on_change()
        with trio.move_on_after(UNLOAD_TIMEOUT_S):
            # Stop waiting if a new request renews the keep-alive.
            while self._is_planned(name) and not self._get_cluster_usage(name).keep_alive:
                await self._cluster.changed.event.wait()

    def _next_serial(self) -> int:
        self._serial += 1
        return self._serial

    def _get_cluster_usage(self, name: str) -> ModelUse:
        """Return the demand of all nodes for a model."""
        return self._cluster.model_uses().get(name, ModelUse())

    def _is_planned(self, name: str) -> bool:
        """Whether the model is in the current plan, and not stopped there."""
        model = self._cluster.get_model_plan(name)
        return model is not None and model.state != "stopped"

    def _is_stopped(self, name: str) -> bool:
        """Whether a model was just stopped, and no request has asked for it since. It stays in
        the plan until its running requests have ended."""
        use = self._get_cluster_usage(name)
        return bool(use.stops) and not use.keep_alive

    def _is_encoder(self, name: str) -> bool:
        model = self._cluster.get_model_plan(name)
        return model is not None and bool(model.encoder)

    def _mark_used(self, name: str, keep_alive: float | None) -> _ModelRequests:
        """Mark a model as most recently used, and return this node's requests for it.

        If `keep_alive` is None, a model in use keeps its value, and any other gets the default.
        """
        use = self._get_cluster_usage(name)
        # Reinsert it as the last entry. A new entry counts earlier stop commands as handled.
        requests = self._requests.pop(name, None) or _ModelRequests(handled_stops=use.stops)
        self._requests[name] = requests
        if keep_alive is None:
            if use.keep_alive and (use.is_busy or self._is_planned(name)):
                keep_alive = use.keep_alive
            else:
                keep_alive = self._settings.keep_alive_s
        if keep_alive != use.keep_alive:
            requests.pending_keep_alive = keep_alive
        # Others may never see that the model was running, as records are sent at intervals.
        if keep_alive != use.keep_alive or not self._is_running(name, requests):
            requests.serial = self._next_serial()
        return requests

    def _on_hold_changed(self, hold: ModelHold) -> None:
        """Track a hold's new state, and publish the model's demand if that changes it."""
        requests = self._requests.get(hold.model) or self._mark_used(hold.model, keep_alive=None)
        if hold.state == "released":
            requests.holds.remove(hold)
            # A hold without tokens has only waited for the model. The prompt is yet to come.
            requests.linger_until = trio.current_time() + (
                LINGER_S if hold.num_tokens else TOKENIZE_LINGER_S
            )
            self._timers_changed.notify()
        else:
            requests.holds.add(hold)
        if self._build_demand(hold.model, requests) not in self._cluster.record.demands:
            self.on_change()

    def on_change(self) -> None:
        """Bring the demands in this node's record up to date, and obey commands to stop."""
        self._obstacles.on_change()
        self.progress.on_change()
        demands = []
        for name, requests in self._requests.items():
            self._apply_stops(name, requests)
            demands.append(self._build_demand(name, requests))
            requests.pending_keep_alive = None
        active = {
            demand.name
            for demand in demands
            if demand.has_running or demand.stop_serial or self._is_planned(demand.name)
        }
        self._forget_idle_models(demands, active)
        demands = [demand for demand in demands if demand.name in self._requests]
        # Active models first, then awaited ones. Those beyond `MAX_DEMANDS` get their turn later.
        demands.sort(
            key=lambda demand: (demand.name not in active, not demand.has_waiting, demand.name)
        )
        published = tuple(demands[:MAX_DEMANDS])
        if published != self._cluster.record.demands:
            self._cluster.update(demands=published)

    def _forget_idle_models(self, demands: list[ModelDemand], active: set[str]) -> None:
        """Forget models that are neither active nor awaited, except the last `MAX_IDLE_DEMANDS`."""
        idle = [
            demand.name
            for demand in demands
            if not demand.has_waiting and demand.name not in active
        ]
        for name in idle[:-MAX_IDLE_DEMANDS]:
            if not self._requests[name].leases:
                del self._requests[name]

    def _apply_stops(self, name: str, requests: _ModelRequests) -> None:
        """Cancel a model's leases if any node has published a new stop command for it."""
        stops = self._get_cluster_usage(name).stops
        new_stops = stops - requests.handled_stops
        if new_stops:
            any_running = any(hold.state == "running" for hold in requests.holds)
            grace_s = STOP_GRACE_S if any_running else 0.0
            for lease in requests.leases:
                lease.scope.deadline = min(lease.scope.deadline, trio.current_time() + grace_s)
            if requests.leases or trio.current_time() < requests.linger_until:
                # A request may have renewed the keep-alive while the stop was on its way here.
                requests.pending_keep_alive = 0.0
                requests.serial = self._next_serial()
        requests.handled_stops = stops

    def _get_published_demand(self, name: str) -> ModelDemand:
        for demand in self._cluster.record.demands:
            if demand.name == name:
                return demand
        return ModelDemand(name, serial=0)

    def _build_demand(self, name: str, requests: _ModelRequests) -> ModelDemand:
        """Return what this node's record should say about a model now."""
        old = self._get_published_demand(name)
        waiting = any(hold.state == "waiting" for hold in requests.holds)
        tokens = max((hold.num_tokens for hold in requests.holds), default=0)
        awaits_load = waiting and not self._is_planned(name)
        if not tokens and not awaits_load:
            tokens = old.tokens  # Keep the context that the last prompts needed.
        demand = msgspec.structs.replace(
            old,
            serial=requests.serial,
            has_waiting=waiting,
            prompts=_summarize_waiting_prompts(requests.holds),
            has_running=self._is_running(name, requests),
            tokens=tokens,
            stop_serial=requests.stop_serial if trio.current_time() < requests.stop_until else 0,
        )
        if demand == old:
            return old
        seconds = requests.pending_keep_alive
        if seconds is None:
            # Not `old.keep_alive`: a later request at another node may have changed the value.
            seconds = self._get_cluster_usage(name).keep_alive
        # In a published demand, unlike elsewhere in this file, None means "forever".
        return msgspec.structs.replace(
            demand, keep_alive_s=None if seconds == math.inf else seconds
        )

    def _is_running(self, name: str, requests: _ModelRequests) -> bool:
        """Whether a prompt of this node runs on the model, or did so a moment ago."""
        if any(hold.state == "running" for hold in requests.holds):
            return True
        is_lingering = trio.current_time() < requests.linger_until
        return (
            is_lingering
            and self._is_planned(name)
            and bool(self._get_cluster_usage(name).keep_alive)
        )


def _summarize_waiting_prompts(holds: Iterable[ModelHold]) -> tuple[WaitingPrompt, ...]:
    """Return `ModelDemand.prompts`."""
    prompts = {
        WaitingPrompt(hold.waiting_tokens, hold.has_images)
        for hold in holds
        if hold.state == "waiting" and (hold.waiting_tokens or hold.has_images)
    }
    extremes = set()
    for has_images in (False, True):
        if alike := [prompt for prompt in prompts if prompt.has_images == has_images]:
            extremes |= {min(alike), max(alike)}
    return tuple(sorted(extremes))
