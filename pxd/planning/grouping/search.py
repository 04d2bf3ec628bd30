"""Searches for the pipelines with the least time per token of a single request.

That time is a sum over stages, so the fastest device or group should hold as much as it can, then
the next: a fractional knapsack. A beam search ranks sets of them by that, and the best few are cut
exactly.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import permutations
from typing import NamedTuple

from msgspec.structs import replace

from pxd.planning.auto.cutting import as_placement, best_cuts, fastest_ends
from pxd.planning.auto.estimate import stage_seconds
from pxd.planning.auto.node_orders import few_orders
from pxd.planning.auto.problem import Problem
from pxd.planning.capacity import Budget, StageSizes, budget_of, group_budget
from pxd.planning.groups import Group, has_group, work_of
from pxd.planning.links import HOP_S, Links
from pxd.planning.model import MAX_SIZE, Placement
from pxd.planning.result import PlanInputs
from pxd.wire import Shard

BEAM_WIDTH = 16
MAX_DEVICES = 32
"""Only so many of the fastest are tried."""
MAX_STAGES = 8
"""Longer pipelines are left to the planner for throughput."""
FINALISTS, MAX_TRIES = 4, 12
"""How many pipelines of several stages are cut exactly, and how many may turn out not to fit."""
ALL_ORDERS = 3
TIE = 1.02
SLACK = 1.2
"""Layers do not fill memory evenly, so sets that barely hold the model are extended, too."""


class _Holder(NamedTuple):
    """A device or group: its seconds for all layers, and the part of the model that it holds."""

    seconds: float
    id: str
    part: float
    devices: frozenset[str]


class LatencySearch:
    """Times and finds pipelines for `inputs`, which have no groups."""

    def __init__(self, inputs: PlanInputs) -> None:
        self.inputs = inputs
        self._links = Links(inputs.links, inputs.offers)
        self._offers = {offer.id: offer for offer in inputs.offers}
        self._sizes = StageSizes(inputs.model, inputs.settings.min_kv_tokens)
        self._budgets = {o.id: budget_of(o, inputs.model, inputs.settings) for o in inputs.offers}
        # A device that holds no whole layer may hold its share of one.
        able = (
            o for o in inputs.offers if self._budgets[o.id].total and self._budgets[o.id].layers
        )
        roomy = (replace(offer, memory=MAX_SIZE, max_layers=None) for offer in able)
        problem = Problem(replace(inputs, offers=tuple(roomy)), self._links)
        sums, _ = problem.decode(1)
        rows = zip(problem.nodes, problem.kinds, strict=True)
        self.seconds = {node: float(sums[kind, -1]) for node, kind in rows}
        """Of each offer that has any room, for a token of the whole model."""

    def problem(self, devices: Iterable[str], groups: Iterable[Group]) -> Problem:
        """The problem with only these offers, and with those of `groups` that they make up."""
        ids = {*devices}
        offers = tuple(offer for offer in self.inputs.offers if offer.id in ids)
        return Problem(replace(self.inputs, offers=offers, groups=tuple(groups)), self._links)

    def placements(self, groups: Sequence[Group] = ()) -> Iterator[Placement]:
        """Fast pipelines, not in order. With `groups`, each has at least one of them."""
        by_id = {group.id: group for group in groups}
        devices = sorted(self.seconds, key=lambda id: (self.seconds[id], id))[:MAX_DEVICES]
        holders = sorted([*map(self._of_device, devices), *map(self._of_group, groups)])
        layers, found, tries = self.inputs.model.layers, 0, 0
        for chosen in _covering_sets([each for each in holders if each.part > 0]):
            own = [by_id[each.id] for each in chosen if each.id in by_id]
            if groups and not own:
                continue
            if len(chosen) == 1:
                placement: Placement = ((chosen[0].id, 0, layers),)
                budget = self._budget(own[0]) if own else self._budgets[chosen[0].id]
                if not self._sizes.fits(budget, 0, layers):
                    continue
            else:
                members = frozenset().union(*(each.devices for each in chosen))
                placement, tries = _fastest_cut(self.problem(members, own)), tries + 1
            if placement and has_group(placement) == bool(groups):
                found += 1
                yield placement
            if found >= FINALISTS or tries >= MAX_TRIES:
                return

    def _budget(self, group: Group) -> Budget:
        return group_budget(group, self._budgets, self._offers[group.ranks[0][0]].executor)

    def _of_device(self, id: str) -> _Holder:
        return _Holder(self.seconds[id], id, self._part(id, None), frozenset([id]))

    def _of_group(self, group: Group) -> _Holder:
        model, units = self.inputs.model, sum(share for _, share in group.ranks)
        slowest = max(self.seconds[id] * work_of(model, share / units) for id, share in group.ranks)
        part = min(self._part(id, shard) for id, shard in group.shards)
        devices = frozenset(id for id, _ in group.ranks)
        return _Holder(slowest + model.layers * group.layer_s(model), group.id, part, devices)

    def _part(self, id: str, shard: Shard | None) -> float:
        budget, layers = self._budgets[id], self.inputs.model.layers
        sizes = self._sizes.of_rank(shard, self._offers[id].executor)
        weights = sizes.resident(0, layers, budget.expansion)
        host = 0 if shard else min(budget.host, sizes.experts(0, layers)) * budget.expansion
        needs = max(1, weights + sizes.min_kv(0, layers))
        return min((budget.total + host) / needs, budget.layers / layers)


def _covering_sets(holders: Sequence[_Holder]) -> list[tuple[_Holder, ...]]:
    """Sets of holders that share no device and may hold the model, the fastest first. `holders` are
    sorted."""
    # The least seconds of any pipeline that begins so, the part that is held, the next holder.
    beam: list[tuple[float, float, int, tuple[_Holder, ...]]] = [(0.0, 0.0, 0, ())]
    whole = []
    for _ in range(MAX_STAGES):
        longer = []
        for bound, held, following, chosen in beam:
            used = frozenset().union(*(each.devices for each in chosen))
            last = chosen[-1].seconds if chosen else 0.0
            for index, holder in enumerate(holders[following:], following + 1):
                if used.isdisjoint(holder.devices):
                    seconds = bound + max(1 - held, 0.01) * (holder.seconds - last)
                    seconds += 2 * HOP_S * bool(chosen)
                    longer.append((seconds, held + holder.part, index, (*chosen, holder)))
        whole += [(seconds, chosen) for seconds, held, _, chosen in longer if held >= 1]
        short = (each for each in longer if each[1] < SLACK and each[2] < len(holders))
        beam = sorted(short, key=lambda each: (each[0], -each[1], each[2]))[:BEAM_WIDTH]
    return [chosen for _, chosen in sorted(whole, key=lambda each: each[0])]


def _fastest_cut(problem: Problem) -> Placement:
    """The fastest pipeline through all nodes of the problem; empty if none fits."""
    best: Placement = ()
    nodes, least = range(len(problem.nodes)), math.inf
    if not nodes:
        return best
    for order in permutations(nodes) if len(nodes) <= ALL_ORDERS else few_orders(problem, nodes):
        if ends := fastest_ends(problem, order):
            layers = [0, *(problem.cuts[end] for end in ends)]
            placement = tuple(
                (problem.nodes[n], layers[i], layers[i + 1]) for i, n in enumerate(order)
            )
            if (seconds := token_seconds(problem, placement)) < least * (1 - 1e-9):
                best, least = placement, seconds
    # Equal devices take equally long however they are cut, and even stages serve more at once.
    [even] = best_cuts(problem, [few_orders(problem, nodes)]) if best else [None]
    return as_placement(problem, even) if even and even.token_s <= least * TIE else best


def token_seconds(problem: Problem, placement: Placement) -> float:
    """The estimated time per token of one request, in a pipeline that the problem can serve."""
    order = [problem.index_of[node] for node, _, _ in placement]
    ends = [problem.cut_at[end] for _, _, end in placement]
    stages = stage_seconds(problem, problem.decode(1), order, ends)
    return float(stages.sum()) + sum(problem.hops(order))
