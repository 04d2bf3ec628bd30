"""Chooses the pipeline of a model for each request.

It takes the pipelines that are in the best state. Among these it prefers the session's own, then
the one with the longest beginning of the prompt in its cache, then the least loaded. Sessions and
prefixes leave a pipeline that is clearly more loaded than another one, as in SGLang's cache-aware
router. A circuit breaker, as in Nygard, "Release It!" (2007), keeps requests away from a pipeline
that fails again and again. No clock: callers bring the times, in seconds.
"""

import hashlib
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType

import msgspec

from pxd.serving.requests.circuit_breaker import CircuitBreaker
from pxd.serving.requests.prefix_affinity import Prefix, PrefixAffinity

PRESSURE_LEVELS = (700, 850, 950)
"""Thousandths of its KV blocks in use from which a pipeline is in the next worse tier."""

SESSION_SLACK = 8
"""By how many requests a session's pipeline may be more loaded than another one."""

BLOCKS_PER_PLACE = 8
MAX_PREFIX_SLACK = 16
DRAFT_BLOCKS = 2
DRAFT_SLACK = 1
TIGHT_PRESSURE = 2
"""The KV pressure from which a pipeline keeps no session where another one has more room."""


def pressure_level(used: int, total: int) -> int:
    """Say how short of KV blocks a pipeline is: 0 (it has plenty) to 3 (it has almost none)."""
    return bisect_right(PRESSURE_LEVELS, used * 1000 // total)


class NoPipeline(Exception):
    """No pipeline can take the request now."""


class PipelineCandidate(msgspec.Struct, frozen=True, kw_only=True):
    """A pipeline of the plan. `load` is the number of requests that its head told last, and `told`
    names that word, so that a repeated one is not taken for a new one. For `tier` see
    `pressure_level`.

    `fits` says whether its KV cache can hold the request, `shaky` that one of its nodes or
    executors does not answer just now, `retires` that the plan gives it up, and `caches` whether a
    request can begin with what another one left there.
    """

    id: str
    healthy: bool = True
    load: int = 0
    tier: int = 0
    told: tuple[int, ...] = ()
    fits: bool = True
    shaky: bool = False
    retires: bool = False
    caches: bool = True


class RoutingHints(msgspec.Struct, frozen=True, kw_only=True):
    """A request's wishes. `failures` counts its own on each pipeline so far."""

    session: str = ""
    prefix: Prefix = ()
    failures: Mapping[str, int] = MappingProxyType({})


class _Pipeline(msgspec.Struct):
    """What a router keeps of a pipeline."""

    held: int = 0
    """Requests from here that are there."""
    served: int = 0
    told: tuple[int, ...] | None = None
    held_then: int = 0
    """`held` when the head told its load last."""
    circuit: CircuitBreaker = msgspec.field(default_factory=CircuitBreaker)


class Router:
    """The pipelines of one model, as one ingress knows them.

    What it keeps of pipelines ends when they are no longer listed; candidates are always listed in
    the plan's order, the unhealthy ones too.
    """

    def __init__(self) -> None:
        self._prefixes = PrefixAffinity()
        self._pipelines: defaultdict[str, _Pipeline] = defaultdict(_Pipeline)

    def choose(
        self, candidates: Sequence[PipelineCandidate], wish: RoutingHints, now: float
    ) -> str:
        """The pipeline to send a request to; `ended` has to follow once it is no longer there.

        A circuit that is open, and one that failed the request more often, come after all others.
        Raises `NoPipeline` if none is healthy.
        """
        self._follow(candidates)
        best = self._best_state(candidates, wish, now)
        loads = {each.id: self._load(each) for each in best}
        excess = _excess(best, loads)
        caching = {each.id: excess[each.id] for each in best if each.caches and each.id in excess}
        served = {each.id: self._pipelines[each.id].served for each in best}
        least = min(best, key=lambda each: (each.tier, loads[each.id], served[each.id]))
        if wish.session:
            near = [name for name, more in excess.items() if more <= SESSION_SLACK]
            chosen = rendezvous(wish.session, near)
        else:
            chosen = self._by_prefix(caching, wish.prefix) or least.id
        pipeline = self._pipelines[chosen]
        pipeline.served += 1
        pipeline.held += 1
        pipeline.circuit.taken(now)
        return chosen

    def ended(self, pipeline: str) -> None:
        """A request that was sent to `pipeline` is there no longer, for whatever reason."""
        known = self._pipelines[pipeline]
        known.held = max(0, known.held - 1)

    def succeeded(self, pipeline: str, began: float) -> None:
        """A request that was sent there at `began` got a token."""
        self._pipelines[pipeline].circuit.succeeded(began)

    def failed(self, pipeline: str, began: float, now: float) -> None:
        """A request that was sent there at `began` failed by no fault of its client."""
        self._pipelines[pipeline].circuit.failed(began, now)

    def remember(self, prefix: Prefix, pipeline: str) -> None:
        """`pipeline` has computed `prefix`."""
        self._prefixes.remember(prefix, pipeline)

    def is_open(self, pipeline: str, now: float) -> bool:
        """Whether the pipeline fails again and again, so that it gets no requests for a while."""
        return self._pipelines[pipeline].circuit.is_open(now)

    def _follow(self, candidates: Sequence[PipelineCandidate]) -> None:
        for gone in self._pipelines.keys() - {each.id for each in candidates}:
            # Its requests may still be there when it comes back.
            if held := self._pipelines.pop(gone).held:
                self._pipelines[gone] = _Pipeline(held)
        for each in candidates:
            known = self._pipelines[each.id]
            if known.told != each.told:
                known.told, known.held_then = each.told, known.held

    def _load(self, candidate: PipelineCandidate) -> int:
        """The load that the head told, and the requests sent there from here since."""
        known = self._pipelines[candidate.id]
        return max(known.held, candidate.load + max(0, known.held - known.held_then))

    def _best_state(
        self, candidates: Sequence[PipelineCandidate], wish: RoutingHints, now: float
    ) -> list[PipelineCandidate]:
        """The healthy ones that share the best state."""
        states = {
            each: (
                not each.fits,
                self.is_open(each.id, now),
                each.shaky,
                wish.failures.get(each.id, 0),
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
        """The longer the known beginning, the longer it is worth waiting for it.

        Where nothing is known, every ingress guesses the same one from the first blocks.
        """
        for length, home in self._prefixes.find(prefix):
            slack = min(max(DRAFT_SLACK, length // BLOCKS_PER_PLACE), MAX_PREFIX_SLACK)
            if home in excess and excess[home] <= slack:
                return home
        near = [name for name, more in excess.items() if more <= DRAFT_SLACK]
        if not prefix or not near:
            return None
        return rendezvous(prefix[min(len(prefix), DRAFT_BLOCKS) - 1].hex(), near)


def _excess(candidates: Sequence[PipelineCandidate], loads: Mapping[str, int]) -> dict[str, int]:
    """By how many requests each is more loaded than the least; those short of KV blocks are left
    out where others are not. Never empty."""
    most = max(TIGHT_PRESSURE - 1, min(each.tier for each in candidates))
    roomy = [each.id for each in candidates if each.tier <= most]
    least = min(loads[name] for name in roomy)
    return {name: loads[name] - least - least // 4 for name in roomy}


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
