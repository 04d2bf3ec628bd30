"""Says what keeps a request from running, and for how long it is worth waiting.

The same goes for a request that has just come and for one that was running.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

import trio

from pxd.cluster.drained_nodes import is_stopped_by_drain
from pxd.cluster.model_status import ModelStatus
from pxd.serving.cluster import Cluster
from pxd.serving.context import context_limits
from pxd.serving.models.offline import MissingMachines, alternatives, missing_machines
from pxd.serving.requests.generation import CannotLoad, NotReady, RequestError
from pxd.views.causes import explain
from pxd.views.formats import listed

OUTAGE_S = 120.0
"""How long requests wait for a model that has stopped serving. Loading does not count."""


class Obstacle(NamedTuple):
    """At `until`, on trio's clock, the request fails with `error`."""

    error: RequestError
    until: float = math.inf
    is_turn: bool = False
    """Whether other requests have to end first, which may take any time."""
    may_pass: bool = False
    """Whether a client that has set its own time limit waits beyond `until`."""
    starts_load: bool = True
    """Whether a new request asks the leader to load the model in the meantime."""

    @property
    def text(self) -> str:
        return str(self.error)


@dataclass
class _Outage:
    """A timer that runs while a model that has served is neither serving nor on its way."""

    left: float = OUTAGE_S
    ends: float = math.inf
    began: float | None = None

    def update(self, now: float, *, runs: bool) -> None:
        if self.began is None:
            self.began = now
        self.left = min(self.left, self.ends - now)
        self.ends = min(self.ends, now + self.left) if runs else math.inf


class Obstacles:
    """The owner calls `on_change` whenever the plan or a record has changed."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._outages: dict[str, _Outage] = {}
        self._describing: set[str] = set()

    def on_change(self) -> None:
        outages, now = {}, trio.current_time()
        statuses = self._cluster.statuses()
        codes = {name: status.cause.code for name, status in statuses.items() if status.cause}
        for name, status in statuses.items():
            lost_describer = name in self._describing and codes.get(name) == "no-executor"
            is_interrupted = status.state == "interrupted" or lost_describer
            if status.state == "serving":
                outages[name] = _Outage()
            elif is_interrupted or (name in self._outages and not status.ready):
                outages[name] = self._outages.get(name) or _Outage()
                outages[name].update(now, runs=not status.is_coming)
        self._outages = outages
        self._describing = {name for name, code in codes.items() if code == "describing"}

    def of(self, name: str, tokens: int, *, has_begun: bool) -> Obstacle | None:
        """None if a pipeline can take so many `tokens`, or if they are too many anyway. A prompt
        that `has_begun` may still use a model that is stopping."""
        cluster = self._cluster
        model, status = cluster.planned(name), cluster.status(name)
        revision = cluster.model_settings.revision_of(name)
        if model and status.ready and not (has_begun or revision.matches(model.spec.revision)):
            return _waiting(f"{name} is being updated", is_turn=False)
        if model and status.ready and (status.state == "serving" or has_begun):
            if not tokens:
                return None
            limits = context_limits(model, cluster.members)
            if not limits.available < tokens <= limits.advertised:
                return None
            return _waiting(f"{name} is waiting for memory for {tokens:,} tokens", is_turn=True)
        if status.state == "stopping":
            return _waiting(f"{name} is waiting for its next turn", is_turn=True)
        if missing := missing_machines(cluster, name):
            return self._wait_for_machines(name, missing)
        why = explain(status.cause, name, cluster.members)
        if status.is_coming:
            is_turn = status.cause is not None and status.cause.code in ("turn", "unload")
            return _waiting(f"{name} is being loaded: {why}", is_turn=is_turn)
        if model is None:
            refusal = CannotLoad(f"{name} cannot be loaded: {why}")
            return Obstacle(refusal, self._outage_ends(name, status))
        error = NotReady(f"model {name} is not ready: {why}", retry_after=10)
        if is_stopped_by_drain(model, cluster.members):
            return Obstacle(error, -math.inf)
        # The leader gives up on a model on demand in a moment, unless a node has just gone.
        ends = self._outage_ends(name, status)
        ends = math.inf if model.on_demand and ends == -math.inf else ends
        return Obstacle(error, ends, may_pass=status.state != "failed")

    def _wait_for_machines(self, name: str, missing: MissingMachines) -> Obstacle:
        """Requests wait for `OUTAGE_S` after the loss of a machine. Later ones fail at once."""
        cluster = self._cluster
        lost_at = trio.current_time() - (cluster.now() - missing.lost_at)
        outage = self._outages.get(name)
        if outage and outage.began is not None:
            # The machine that served last may not be listed as a former member yet.
            lost_at = max(lost_at, outage.began)
        if others := alternatives(cluster, name):
            advice = f"Use one of the models here: {listed(others)}"
        else:
            advice = "`pxd search` lists the models that fit here"
        error = CannotLoad(f"{name} {missing.reason}. {advice}")
        # A load without the files would fail, after evicting other models.
        return Obstacle(error, lost_at + OUTAGE_S, may_pass=True, starts_load=False)

    def _outage_ends(self, name: str, status: ModelStatus) -> float:
        if status.cause and status.cause.code == "crowded" and not status.cause.shortage:
            return -math.inf  # Rule 3: it does not fit beside the pinned models.
        outage = self._outages.get(name)
        if outage is None:
            return math.inf if status.state == "interrupted" else -math.inf
        return outage.ends


def _waiting(text: str, *, is_turn: bool) -> Obstacle:
    return Obstacle(NotReady(text), is_turn=is_turn)
