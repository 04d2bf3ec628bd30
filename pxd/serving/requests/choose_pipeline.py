"""The router: chooses a pipeline of the model for each request.

It considers only the healthiest pipelines. Among these it prefers the session's own, then the one
with the longest prefix of the prompt in its cache, then the least loaded. Session and prefix
affinity are dropped if a pipeline is clearly busier than another, as in SGLang's cache-aware
router. It reads no clock: callers pass the times, in seconds.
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

SLOWER_LOAD = 2
"""A pipeline that `is_slower` counts as if it had so many more requests."""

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
    it has one. One that `is_slower` than another gets requests only while that is busy.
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
    is_slower: bool = False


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
        loads = {each.id: self._load(each) + SLOWER_LOAD * each.is_slower for each in best}
        excess = _excess(best, loads)
        caching = {
            each.id: excess[each.id] for each in best if each.prefix_cache and each.id in excess
        }
        served = {each.id: self._pipelines[each.id].served for each in best}
        lowest = min(best, key=lambda each: (each.kv_pressure, loads[each.id], served[each.id]))
        if hints.session:
            near = [name for name, more in excess.items() if more <= SESSION_SLACK]
            fast = [each.id for each in best if each.id in near and not each.is_slower]
            chosen = rendezvous(hints.session, fast or near)
        else:
            chosen = self._by_prefix(caching, hints.prefix) or lowest.id
        pipeline = self._pipelines[chosen]
        pipeline.served += 1
        pipeline.held += 1
        pipeline.circuit.taken(now)
        return chosen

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

    def _by_prefix(self, excess: Mapping[str, int], prefix: Prefix) -> str | None:
        """The longer the cached prefix, the more extra load it is worth.

        For an unknown prefix, every ingress hashes the first blocks to the same pipeline.
        """
        for length, pipeline_id in self._prefixes.find(prefix):
            slack = min(max(HASHED_SLACK, length // BLOCKS_PER_SLACK), MAX_PREFIX_SLACK)
            if pipeline_id in excess and excess[pipeline_id] <= slack:
                return pipeline_id
        near = [name for name, more in excess.items() if more <= HASHED_SLACK]
        if not prefix or not near:
            return None
        return rendezvous(prefix[min(len(prefix), HASHED_BLOCKS) - 1].hex(), near)


def _excess(candidates: Sequence[PipelineCandidate], loads: Mapping[str, int]) -> dict[str, int]:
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
