"""Decides which models are loaded on demand beside the pinned ones. Times are in seconds.

- Models that requests wait for are loaded in the order in which the waiting began.
- The least recently used models make room, idle ones first, and only as many as that takes.
  Nothing is unloaded for a model that would not fit anyway.
- An unloaded model takes no new requests, and leaves the plan when the running ones have ended.
- A model serves all who waited for it. While requests keep coming, it then stays for a multiple of
  the time that it took to load, and no longer. This is a polling system with setup times and
  time-limited service: loading takes a bounded share of the time, and nobody starves.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

import msgspec

from pxd.cluster.demand import ModelUse

RESIDENCY_FACTOR, MIN_RESIDENCY_S = 2.0, 10.0
"""A model that is in use makes room after this multiple of its load time, and at least that."""
LINGER_FACTOR = 0.25
"""Before then, it makes room once it has been idle for this share of its load time. Clients pause
between requests, for example to run a tool."""
FAILED_S = 5.0
"""How long a load must have failed before that counts: the cause may be a node that has died."""
NO_FIT_S = 30.0
"""How long a model waits for a node without which it no longer fits."""
RETRY_S = 30.0
"""For how long requests get the reason of a failed load, before the next one tries again."""

Phase = Literal["loading", "loaded", "failed", "does-not-fit", "unloading"]


class Resident(msgspec.Struct, frozen=True):
    """An unpinned model in the plan in force. `reason` says why it failed or does not fit."""

    phase: Phase
    reason: str = ""
    holds_up_drain: bool = False
    """It does not fit without a drained node, whose owner waits for the memory."""


class FitCheck(Protocol):
    """Says which models can be loaded together, beside the pinned ones."""

    def fits(self, names: Collection[str]) -> bool:
        """Whether they can once all others are unloaded."""

    def fits_now(self, names: Collection[str]) -> bool:
        """Whether they can at once, and without harm to running requests."""

    def refusal(self, name: str) -> str:
        """Why a model does not even fit alone, for people."""


class ResidencyDecision(msgspec.Struct, frozen=True):
    names: tuple[str, ...]
    """The models to have loaded. All other residents are to be unloaded."""
    refusals: dict[str, str]
    """Why models will not be loaded."""
    again: float
    """When to decide again if nothing changes."""


@dataclass
class _History:
    """When a resident began to load, was loaded, and began to fail or not to fit."""

    began: float
    loaded: float | None = None
    failing: float | None = None


class Residency:
    """The leader's memory of its residents. A new leader takes them to have just been loaded."""

    def __init__(self) -> None:
        self._histories: dict[str, _History] = {}
        self._failures: dict[str, tuple[float, str]] = {}

    def decide(
        self,
        now: float,
        residents: Mapping[str, Resident],
        uses: Mapping[str, ModelUse],
        check: FitCheck,
        *,
        crowded: bool = False,
    ) -> ResidencyDecision:
        """`uses` has no pinned models. `crowded` says that one of those has no pipeline."""
        uses = {name: ModelUse() for name in residents} | dict(uses)
        self._observe(now, residents)
        ends = {name: self._end(name, residents[name], uses[name]) for name in self._histories}
        kept = [name for name, end in ends.items() if now < end]
        for name in ends.keys() - kept:
            if residents[name].phase == "failed":
                self._failures[name] = now + RETRY_S, residents[name].reason
        # Machines may have gone, or people have pinned another model.
        while kept and crowded and not check.fits(kept):
            kept.remove(_by_last_use(kept, uses)[0])
        for name in [name for name in kept if residents[name].phase == "does-not-fit"]:
            if check.fits([name]) and not check.fits(kept):
                others = [other for other in kept if other != name]
                kept = [
                    each for each in kept if each not in _victims(name, others, [], uses, check)
                ]
        refusals = {name: reason for name, (_, reason) in self._failures.items()}
        dates = [*(ends[name] for name in kept), *(until for until, _ in self._failures.values())]
        promised: list[str] = []
        queue = [name for name, use in uses.items() if use.waiting and name not in kept]
        for name in sorted(queue, key=lambda name: (uses[name].waiting_since, name)):
            if name in refusals:
                continue
            if not check.fits([name]):
                refusals[name] = check.refusal(name)
                continue
            # Whoever came earlier keeps the memory that is being freed.
            if not check.fits([*promised, name]):
                continue
            victims = _victims(name, kept, promised, uses, check)
            free_at = max((self._yields_at(each, uses[each]) for each in victims), default=now)
            if free_at <= now:
                kept = [each for each in kept if each not in victims]
            if not victims and check.fits_now([*kept, *promised, name]):
                kept.append(name)
            else:
                promised.append(name)
                dates.append(free_at)
        again = min((date for date in dates if date > now), default=math.inf)
        return ResidencyDecision(tuple(kept), refusals, again)

    def _observe(self, now: float, residents: Mapping[str, Resident]) -> None:
        self._failures = {name: each for name, each in self._failures.items() if now < each[0]}
        self._histories = {
            name: self._histories.get(name) or _History(now)
            for name, resident in residents.items()
            if resident.phase != "unloading"
        }
        for name, history in self._histories.items():
            phase = residents[name].phase
            if phase == "loaded" and history.loaded is None:
                history.loaded = now
            if phase in ("loading", "loaded"):
                history.failing = None
            elif history.failing is None:
                history.failing = now

    def _end(self, name: str, resident: Resident, use: ModelUse) -> float:
        """When a resident is unloaded, even if no other model needs its memory."""
        history, end = self._histories[name], math.inf
        if history.failing is not None:
            end = history.failing + (FAILED_S if resident.phase == "failed" else NO_FIT_S)
        if use.busy:
            return end
        if not use.keep_alive or resident.holds_up_drain:
            return -math.inf
        # A client that has given up on a long load usually asks again.
        if history.loaded is None:
            return end
        return min(end, max(use.used_at, history.loaded) + use.keep_alive)

    def _yields_at(self, name: str, use: ModelUse) -> float:
        """From when on a model makes room for another one."""
        history = self._histories.get(name)
        if history is None or (use.waiting and history.loaded is None):
            return math.inf
        if history.loaded is None:
            return -math.inf
        load = history.loaded - history.began
        latest = history.loaded + max(MIN_RESIDENCY_S, RESIDENCY_FACTOR * load)
        return latest if use.busy else min(latest, use.used_at + LINGER_FACTOR * load)


def _by_last_use(names: Collection[str], uses: Mapping[str, ModelUse]) -> list[str]:
    return sorted(names, key=lambda name: (uses[name].busy, uses[name].used_at, name))


def _victims(
    name: str,
    kept: Sequence[str],
    promised: Sequence[str],
    uses: Mapping[str, ModelUse],
    check: FitCheck,
) -> list[str]:
    """The models of `kept` that have to go for `name`, which fits beside the `promised` ones."""
    if check.fits([*kept, *promised, name]):
        return []
    staying: list[str] = []
    for other in reversed(_by_last_use(kept, uses)):
        if check.fits([*staying, other, *promised, name]):
            staying.append(other)
    return [other for other in kept if other not in staying]
