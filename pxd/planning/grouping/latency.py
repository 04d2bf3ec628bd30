"""Chooses the pipeline that makes one answer fastest, and says why it has no TP group.

It goes by estimates alone, from the devices' speeds and the timed all-reduces. A group is formed if
it gains enough, and stays while it is not slower. The rest of the nodes are left to `replan.py`.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from pxd.planning.auto.problem import with_rated_speeds
from pxd.planning.context import BASE_CONTEXT, context_of_placement, for_tokens
from pxd.planning.fallbacks import holds_model
from pxd.planning.fixed_layers import has_fixed
from pxd.planning.grouping.candidates import Candidates
from pxd.planning.grouping.goal import GroupingChoice, GroupingGoal, NoGroup
from pxd.planning.grouping.prompts import prompt_seconds
from pxd.planning.grouping.search import LatencySearch, token_seconds
from pxd.planning.groups import Group, devices_of, has_group, ranks_of
from pxd.planning.model import Placement
from pxd.planning.replan import CONTEXT_GAIN, INSERT_GAIN, is_served, with_kept_context
from pxd.planning.result import Basis

FORM_GAIN = 1.25
"""How much faster a group must be."""
MAX_PROMPT_LOSS, UNNOTICED_S = 0.5, 1.0
"""The part of a prompt that is not cached may take longer by this part, or by these seconds."""


class _Option(NamedTuple):
    """A pipeline that fits, with its expected time per token."""

    seconds: float
    placement: Placement
    groups: tuple[Group, ...]


def _seconds(option: _Option) -> float:
    return option.seconds


def choose_fastest(basis: Basis, goal: GroupingGoal) -> GroupingChoice:
    """Decide on the context and the first pipeline. `replan.decide` then makes the plan."""
    plain = with_kept_context(basis)
    if plain.inputs.model.encoder:
        return GroupingChoice(plain, why_no_group=NoGroup("encoder"))
    if has_fixed(plain.inputs):
        return GroupingChoice(plain, why_no_group=NoGroup("fixed-layers"))
    return _Chooser(basis, plain, goal).choose()


class _Chooser:
    """`plain` is `basis` with the context and the fallbacks that it has without any group."""

    def __init__(self, basis: Basis, plain: Basis, goal: GroupingGoal) -> None:
        self._plain, self._goal, self._settings = plain, goal, basis.inputs.settings
        self._inputs = with_rated_speeds(plain.inputs)
        self._searches: dict[int, tuple[LatencySearch, Candidates]] = {}
        self._context = tokens = plain.inputs.settings.min_kv_tokens
        # Every rank has an embedding and a process, so a group holds a little less.
        floor = max(tokens // 2, BASE_CONTEXT) if tokens >= BASE_CONTEXT else 0
        self._floor = max(floor or int(tokens * (1 - CONTEXT_GAIN)), self._settings.min_kv_tokens)
        if not holds_model(plain.inputs):
            # Layers that cannot be split may still be sharded.
            self._context = max(tokens, self._settings.max_kv_tokens)

    def choose(self) -> GroupingChoice:
        waits, previous = self._goal.waits, self._plain.previous
        tokens = self._floor if self._plain.rebalance else self._settings.min_kv_tokens
        held = min(self._options(filter(has_group, previous), tokens), key=_seconds, default=None)
        alone = self._fastest_alone()
        if held is not None and waits:
            return self._chosen(held, alone)
        if held is not None and alone is not None and held.seconds > alone.seconds:
            held = None
        grouped = self._grouped(self._context) or self._grouped(self._floor)
        rival = held or alone
        better = [each for each in grouped if rival is None or self._beats(each, rival, alone)]
        if (best := min(better, key=_seconds, default=rival)) is None:
            return GroupingChoice(self._plain)
        why = None if best.groups else self._why_not(grouped, best)
        if waits and previous:
            unchanged = replace(self._plain, rebalance=False, second=False)
            return GroupingChoice(unchanged, why_no_group=why or NoGroup(waits))
        if best.groups:
            return self._chosen(best, alone)
        grouped_s = min(map(_seconds, grouped), default=0.0)
        return replace(self._chosen(best, None), why_no_group=why, grouped_s=grouped_s)

    def _at(self, tokens: int) -> tuple[LatencySearch, Candidates]:
        if tokens not in self._searches:
            search = LatencySearch(for_tokens(self._inputs, tokens))
            over_tls, untimed = self._goal.without_backends, not self._goal.live
            candidates = Candidates(search.inputs, search.seconds, over_tls, untimed=untimed)
            self._searches[tokens] = search, candidates
        return self._searches[tokens]

    def _options(self, placements: Iterable[Placement], tokens: int) -> Iterator[_Option]:
        """Those of `placements` that can serve with so much context."""
        search, candidates = self._at(tokens)
        for placement in dict.fromkeys(placements):
            groups, devices = candidates.groups_of(placement), devices_of(placement)
            ranks = sum(len(ranks_of(name)) for name, _, _ in placement)
            if groups is None or len(devices) < ranks or any(map(self._goal.has_failed, groups)):
                continue
            if is_served(problem := search.problem(devices, groups), placement):
                yield _Option(token_seconds(problem, placement), placement, groups)

    def _fastest_alone(self) -> _Option | None:
        """The fastest pipeline without a group. One that runs is preferred."""
        running = [placement for placement in self._plain.previous if not has_group(placement)]
        options = self._options([*running, *self._at(self._context)[0].placements()], self._context)

        def seconds(option: _Option) -> float:
            return option.seconds * (1 if option.placement in running else 1 + INSERT_GAIN)

        return min(options, key=seconds, default=None)

    def _grouped(self, tokens: int) -> list[_Option]:
        search, candidates = self._at(tokens)
        groups = [group for group in candidates.all() if not self._goal.has_failed(group)]
        # Prompts lose more in larger groups, so the smaller ones get a search of their own.
        sizes = sorted({len(group.ranks) for group in groups})
        sets = ([group for group in groups if len(group.ranks) <= size] for size in sizes)
        return list(self._options((c for each in sets for c in search.placements(each)), tokens))

    def _beats(self, option: _Option, rival: _Option, alone: _Option | None) -> bool:
        gains = rival.seconds >= option.seconds * FORM_GAIN
        return gains and (alone is None or self._suits_prompts(option, alone))

    def _suits_prompts(self, option: _Option, alone: _Option) -> bool:
        """Whether the workload's prompt loses little, and less than its output gains. An agent's
        prompts are far longer, but mostly cached; `prompts.py` says what they lose."""
        inputs = for_tokens(self._inputs, self._settings.min_kv_tokens)
        seconds = [
            prompt_seconds(replace(inputs, groups=o.groups), o.placement) for o in (option, alone)
        ]
        saved = (alone.seconds - option.seconds) * inputs.workload.output
        return seconds[0] - seconds[1] < min(saved, max(seconds[1] * MAX_PROMPT_LOSS, UNNOTICED_S))

    def _chosen(self, best: _Option, alone: _Option | None) -> GroupingChoice:
        inputs = replace(self._plain.inputs, groups=best.groups)
        shortest = for_tokens(inputs, self._settings.min_kv_tokens)
        devices = devices_of(best.placement)
        others = (c for c in self._plain.previous if devices.isdisjoint(devices_of(c)))
        basis = Basis(
            inputs=for_tokens(
                inputs, context_of_placement(shortest, best.placement, self._context)
            ),
            previous=(best.placement, *others),
            spares=self._plain.spares,
            max_pipelines=self._plain.max_pipelines,
        )
        gain = alone.seconds / best.seconds if alone else 0.0
        return GroupingChoice(basis, gain, token_s=best.seconds, grouped_s=best.seconds)

    def _why_impossible(self) -> NoGroup | None:
        """Why the devices and links allow no group at all; None if they allow one."""
        _, candidates = self._at(self._floor)
        offers = [offer for offer in self._inputs.offers if not offer.fallback]
        shardings = [self._inputs.model.sharding_on(offer.executor) for offer in offers]
        refusals = [each.refusal for each in shardings if each.units < 2]
        if refusals and len(offers) - len(refusals) < 2:
            return NoGroup("unsharded", detail=refusals[0])
        if len(offers) < 2:
            return NoGroup("one-device")
        if any(offer.host_memory or offer.fallback_layers for offer in self._inputs.offers):
            return None if candidates.alike() else NoGroup("on-host")
        return candidates.why_unlinked() if candidates.alike() else NoGroup("unlike")

    def _why_not(self, grouped: list[_Option], alone: _Option) -> NoGroup:
        if why := self._why_impossible() or self._goal.why_failed:
            return why
        if grouped:
            best = min(grouped, key=_seconds)
            gain = alone.seconds / best.seconds
            return NoGroup(
                "gain" if gain < FORM_GAIN else "prompts",
                gain=round(min(gain, 1e6), 1),
                all_reduce_s=max(group.all_reduce_s for group in best.groups),
            )
        offers = self._inputs.offers
        if slow := [offer.node for offer in offers if offer.slow]:
            return NoGroup("slow", (slow[0],))
        if self._grouped(self._settings.min_kv_tokens):
            return NoGroup("context")
        return NoGroup("max-layers" if any(o.max_layers is not None for o in offers) else "memory")
