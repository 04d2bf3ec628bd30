"""The router: chooses a pipeline of the model for each request.

It considers only the healthiest pipelines. Among these it prefers the session's own, then the one
with the longest prefix of the prompt in its cache, then the least loaded. Session and prefix
affinity are dropped if a pipeline is clearly busier than another, as in SGLang's cache-aware
router. Loads are weighted by the plan's estimates of speed, so a new conversation goes where it is
answered soonest. It reads no clock: callers pass the times, in seconds.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType

import msgspec

from pxd.serving.requests.circuit_breaker import CircuitBreaker
from pxd.serving.requests.prefix_affinity import Prefix, PrefixAffinity

SESSION_SLACK = 8
"""By how many requests a session's pipeline may be more loaded than another one."""

MAX_CACHED_SLOWDOWN = 2.0
"""A cached prefix keeps no conversation from a pipeline that is free and so many times faster."""
BLOCKS_PER_SLACK = 8
MAX_PREFIX_SLACK = 16
HASHED_BLOCKS = 2
HASHED_SLACK = 1
TIGHT_PRESSURE = 2
"""The KV pressure from which a pipeline keeps no session where another one has more free blocks."""


class NoPipeline(Exception):
    """No pipeline can take the request now."""


class PipelineCandidate(msgspec.Struct, frozen=True, kw_only=True):
    """A pipeline of the plan. `load` is the number of requests that its head last reported;
    `report` identifies that report, so that a repeated one is not taken for a new one. For
    `kv_pressure` see `KvUsage.pressure`.

    `fits` says whether its KV cache can hold the request, `degraded` that one of its nodes or
    executors is not responding, `retires` that the plan is retiring it, and `prefix_cache` whether
    it has one. For `slowdown` see `PipelinePlan`.
    """

    id: str
    healthy: bool = True
    load: int = 0
    kv_pressure: int = 0
    report: tuple[int, ...] = ()
    fits: bool = True
    degraded: bool = False
    retires: bool = False
    prefix_cache: bool = True
    slowdown: float = 1.0


class RoutingHints(msgspec.Struct, frozen=True, kw_only=True):
    """What the router knows about a request. `failures` counts its failures on each pipeline."""

    session: str = ""
    has_images: bool = False
    prefix: Prefix = ()
    failures: Mapping[str, int] = MappingProxyType({})


class _Pipeline(msgspec.Struct):
    """A router's state for one pipeline."""

    held: int = 0
    """Requests from this ingress that are running there."""
    served: int = 0
    report: tuple[int, ...] | None = None
    held_at_report: int = 0
    """`held` when the head last reported its load."""
    circuit: CircuitBreaker = msgspec.field(default_factory=CircuitBreaker)


class Router:
    """Routes the requests of one ingress to the pipelines of one model.

    It forgets pipelines that are no longer listed; candidates are always listed in
    the plan's order, the unhealthy ones too.
    """

    def __init__(self) -> None:
        self._prefixes = PrefixAffinity()
        self._pipelines: defaultdict[str, _Pipeline] = defaultdict(_Pipeline)

    def choose(
        self, candidates: Sequence[PipelineCandidate], hints: RoutingHints, now: float
    ) -> str:
        """The pipeline to send a request to; call `ended` once the request has left it.

        Pipelines with an open circuit, or on which the request has failed more often, come last.
        Raises `NoPipeline` if none is healthy.
        """
        self._sync(candidates)
        best = self._best_state(candidates, hints, now)
        chosen = self._soonest(best, hints)
        pipeline = self._pipelines[chosen]
        pipeline.served += 1
        pipeline.held += 1
        pipeline.circuit.taken(now)
        return chosen

    def _soonest(self, candidates: Sequence[PipelineCandidate], hints: RoutingHints) -> str:
        # The load under which the fastest pipeline would take as long for this request.
        loads = {line.id: (self._load(line) + 1) * line.slowdown - 1 for line in candidates}
        excess = _excess(candidates, loads)
        eligible = [line for line in candidates if line.id in excess]
        slowdown = min(eligible, key=lambda line: (loads[line.id], line.slowdown)).slowdown
        equals = [line for line in eligible if line.slowdown == slowdown]
        # A hash keeps a session on its pipeline only if it always chooses among the same ones.
        if not hints.session or equals != eligible:
            fast = (line for line in eligible if line.slowdown < slowdown * MAX_CACHED_SLOWDOWN)
            caching = {line.id: excess[line.id] for line in fast if line.prefix_cache}
            if cached := self._by_prefix(caching, hints.prefix):
                return cached
        if hints.session:
            near = [line.id for line in equals if excess[line.id] <= SESSION_SLACK]
            return rendezvous(hints.session, near)
        near = [line.id for line in equals if line.prefix_cache and excess[line.id] <= HASHED_SLACK]
        if hints.prefix and near:
            # Every ingress hashes the first blocks of an unknown prefix to the same pipeline.
            return rendezvous(hints.prefix[:HASHED_BLOCKS][-1].hex(), near)
        return min(
            equals,
            key=lambda line: (line.kv_pressure, loads[line.id], self._pipelines[line.id].served),
        ).id

    def ended(self, pipeline: str) -> None:
        """Record that a request has left `pipeline`, for whatever reason."""
        known = self._pipelines[pipeline]
        known.held = max(0, known.held - 1)

    def succeeded(self, pipeline: str, began: float) -> None:
        """Record a success for a request sent at `began`: it got a token."""
        self._pipelines[pipeline].circuit.succeeded(began)

    def failed(self, pipeline: str, began: float, now: float) -> None:
        """Record a failure, not caused by the client, for a request sent at `began`."""
        self._pipelines[pipeline].circuit.failed(began, now)

    def remember(self, prefix: Prefix, pipeline: str) -> None:
        """Record that `pipeline` has computed `prefix`."""
        self._prefixes.remember(prefix, pipeline)

    def is_open(self, pipeline: str, now: float) -> bool:
        """Whether the pipeline's circuit breaker is open, so that it gets no requests for a
        while."""
        return self._pipelines[pipeline].circuit.is_open(now)

    def _sync(self, candidates: Sequence[PipelineCandidate]) -> None:
        for gone in self._pipelines.keys() - {each.id for each in candidates}:
            # Its requests may still be there when it comes back.
            if held := self._pipelines.pop(gone).held:
                self._pipelines[gone] = _Pipeline(held)
        for each in candidates:
            known = self._pipelines[each.id]
            if known.report != each.report:
                known.report, known.held_at_report = each.report, known.held

    def _load(self, candidate: PipelineCandidate) -> int:
        """The load that the head reported, plus the requests sent from here since then."""
        known = self._pipelines[candidate.id]
        return max(known.held, candidate.load + max(0, known.held - known.held_at_report))

    def _best_state(
        self, candidates: Sequence[PipelineCandidate], hints: RoutingHints, now: float
    ) -> list[PipelineCandidate]:
        """The healthy ones that share the best state."""
        states = {
            each: (
                not each.fits,
                self.is_open(each.id, now),
                each.degraded,
                hints.failures.get(each.id, 0),
                each.retires,
            )
            for each in candidates
            if each.healthy
        }
        if not states:
            raise NoPipeline("there is no healthy pipeline")
        best = min(states.values())
        return [each for each, state in states.items() if state == best]

    def _by_prefix(self, excess: Mapping[str, float], prefix: Prefix) -> str | None:
        """The longer the cached prefix, the more extra load it is worth."""
        for length, pipeline_id in self._prefixes.find(prefix):
            slack = min(max(HASHED_SLACK, length // BLOCKS_PER_SLACK), MAX_PREFIX_SLACK)
            if pipeline_id in excess and excess[pipeline_id] <= slack:
                return pipeline_id
        return None


def _excess(
    candidates: Sequence[PipelineCandidate], loads: Mapping[str, float]
) -> dict[str, float]:
    """By how many requests each is more loaded than the least loaded; those short of KV blocks are
    left out where others are not. Never empty."""
    max_pressure = max(TIGHT_PRESSURE - 1, min(each.kv_pressure for each in candidates))
    eligible = [each.id for each in candidates if each.kv_pressure <= max_pressure]
    lowest = min(loads[name] for name in eligible)
    return {name: loads[name] - lowest - lowest // 4 for name in eligible}


def rendezvous(key: str, members: Iterable[str]) -> str:
    """The member for this key: the same in every process, whatever the order of `members`.

    Every member gets a pseudo-random score for the key and the highest wins, so that a member which
    leaves moves only its own keys, and one that joins takes keys only for itself (Thaler and
    Ravishankar 1996). Raises ValueError without members.
    """
    # The key may come from a client: whatever is in it, it has bytes and a length of its own.
    first = key.encode("utf-8", "surrogatepass")
    first = len(first).to_bytes(8, "big") + first

    def score(member: str) -> tuple[bytes, str]:
        return hashlib.sha256(first + member.encode("utf-8", "surrogatepass")).digest(), member

    return max(members, key=score)
