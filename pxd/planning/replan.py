"""Decides on a model's pipelines, keeping healthy ones and moving few weights.

The first pipeline has the shortest session (`fastest.py`). Further ones are made of the nodes that
are left, for throughput (`planner.py`). After the loss of a node, serving again soon comes first.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise

from msgspec.structs import replace

from pxd.planning.auto.cutting import LoadedRanges, as_cut, as_placement, renamed
from pxd.planning.auto.estimate import Cut, score
from pxd.planning.auto.problem import Problem
from pxd.planning.auto.redundancy import is_near
from pxd.planning.capacity import max_copies
from pxd.planning.context import context_of_placement, for_tokens, target_context, with_context
from pxd.planning.fastest import MACHINE_GAIN, SessionSearch, machines_of
from pxd.planning.fixed_layers import has_fixed
from pxd.planning.groups import devices_of
from pxd.planning.loaded_stages import join_loaded
from pxd.planning.model import Placement, covers
from pxd.planning.planner import describe_plan, divide, plan_fixed
from pxd.planning.result import Basis, ClusterPlan

MOVE_GAIN = 1.1
"""How many times faster a session must get for loaded layers to be moved."""
FETCH_GAIN = 2.0
"""How many times faster it must get for interrupted requests to wait while files are fetched."""
CONTEXT_GAIN = 0.1
"""How much longer a context must get for weights to be moved, unless it gets as long as it may."""
REPLICA_GAIN = 1.6
"""How many times faster than on a crowded pipeline a request must be on a further one."""
HEAVY_LOAD = 8
"""With so many requests on each, pipelines are taken apart if that makes more of them."""


def with_kept_context(basis: Basis) -> Basis:
    """Decide on the context as `context.with_context`, but keep the pipelines that can still serve.
    Only with `rebalance` do they give way to a longer context."""
    inputs, settings = with_context(basis.inputs), basis.inputs.settings
    best = inputs.settings.min_kv_tokens
    shortest = for_tokens(inputs, settings.min_kv_tokens)
    problem = Problem(shortest)
    served = (
        placement for placement in _with_joined(problem, basis) if is_served(problem, placement)
    )
    held = [context_of_placement(shortest, placement, best) for placement in served] or [best]
    gain = 0.0 if best == target_context(settings) else CONTEXT_GAIN
    grows = basis.rebalance and best > max(held) * (1 + gain)
    return replace(basis, inputs=for_tokens(inputs, best if grows else min(held)))


def decide(basis: Basis) -> ClusterPlan:
    """The plan that follows from `basis`, on every node that computes it. Its context must
    have been decided.

    Pipelines that all their nodes can still serve are kept exactly. Only with `rebalance`, or under
    a heavy load, may a plan from scratch replace them. Raises ValueError as `planner.plan_cluster`.
    """
    problem = Problem(basis.inputs)
    previous = _with_joined(problem, basis)
    served = disjoint(placement for placement in previous if is_served(problem, placement))
    if has_fixed(basis.inputs):
        return plan_fixed(problem, served)
    replanner = _Replanner(problem, basis)
    broken = [placement for placement in previous if placement not in served]
    cuts = replanner.pipelines([as_cut(problem, placement) for placement in served], broken)
    plan = describe_plan(problem, cuts, replanner.held, served)
    return plan if basis.max_pipelines is None else replace(plan, spares=())


class _Replanner:
    def __init__(self, problem: Problem, basis: Basis) -> None:
        self._problem = problem
        self._basis = basis
        self._search = SessionSearch(problem)
        self._seconds = self._search.seconds
        # Copies of an encoder would take memory from the models beside it, and it loads in seconds.
        self._wanted = 1 if problem.model.encoder else basis.max_pipelines or len(problem.nodes)
        self.held: defaultdict[str, set[tuple[int, int]]] = defaultdict(set)
        for node, start, end in (stage for placement in basis.previous for stage in placement):
            self.held[node].add((start, end))
        for spare in basis.spares:
            self.held[spare.node].add((spare.start, spare.end))

    def pipelines(self, kept: list[Cut], broken: Sequence[Placement]) -> list[Cut]:
        """All pipelines of the plan, from the previous ones that can be `kept` or are `broken`."""
        basis = self._basis
        if len(kept) > self._wanted:
            kept = sorted(kept, key=self._seconds)[: self._wanted]
        has_idle_groups = self._problem.groups and not any(map(self._has_group, kept))
        if not kept and (basis.rebalance or not broken):
            return self._from_scratch()
        cuts = self._with_further(self._with_mended(kept, broken))
        if basis.rebalance or has_idle_groups:
            fresh = self._from_scratch()
            if self._is_better(fresh, cuts):
                return fresh
        if basis.load >= HEAVY_LOAD and len(cuts) < self._wanted:
            return self._taken_apart(cuts)
        return cuts

    def _taken_apart(self, cuts: list[Cut]) -> list[Cut]:
        """More pipelines on the same nodes if they have about as much throughput, else `cuts`."""
        inputs = self._problem.inputs
        if max_copies(inputs.offers, inputs.model, inputs.settings) <= len(cuts):
            return cuts
        nodes = sorted(node for cut in cuts for node in cut.order)
        replicas = self._replicas(nodes, self._wanted)
        return replicas if len(replicas) > len(cuts) and is_near(replicas, cuts) else cuts

    def _is_better(self, fresh: Sequence[Cut], cuts: Sequence[Cut]) -> bool:
        if any(map(self._has_group, fresh)) and not any(map(self._has_group, cuts)):
            return True
        if len(fresh) != len(cuts) or not cuts:
            return len(fresh) > len(cuts)
        return min(map(self._seconds, fresh)) * MOVE_GAIN < min(map(self._seconds, cuts))

    def _has_group(self, cut: Cut) -> bool:
        return any(self._problem.nodes[node] in self._problem.groups for node in cut.order)

    def _from_scratch(self) -> list[Cut]:
        first = self._first(MACHINE_GAIN)
        if first is None:
            return []
        cuts = self._with_further([first])
        if len(cuts) < self._wanted and len(first.order) > 1:
            # The first pipeline may have taken machines that could serve by themselves.
            further = cuts[1:]
            missing = self._wanted - len(further)
            nodes = [node for node in self._free(further) if node not in self._problem.fallbacks]
            replicas = self._replicas(nodes, missing)[:missing]
            return max(cuts, replicas + further, key=len)
        return cuts

    def _first(self, fetch_gain: float, *, frugal: bool = False) -> Cut | None:
        """The pipeline with the shortest session. Machines that lack the model's files take part
        only if that makes it `fetch_gain` times as fast."""
        problem = self._problem
        nodes = self._free([])
        # `--tp` asks for groups, whether or not they pay.
        groups = [node for node in nodes if problem.nodes[node] in problem.groups]
        if grouped := self._search.fastest(groups, frugal=frugal):
            return grouped
        best = self._search.fastest(nodes, frugal=frugal)
        if best is None:
            return None
        local = self._search.fastest(filter(self._has_files, nodes), frugal=frugal)
        if local and self._seconds(local) <= self._seconds(best) * fetch_gain:
            return self._as_held([local], [*filter(self._has_files, nodes)])[0]
        return self._as_held([best], nodes)[0]

    def _has_files(self, node: int) -> bool:
        problem = self._problem
        return problem.nodes[node] in self.held or problem.machine_of(node) in self._basis.on_disk

    def _with_mended(self, kept: list[Cut], broken: Sequence[Placement]) -> list[Cut]:
        """Add the broken pipelines in which free nodes can replace the lost ones. If nothing else
        serves, a new pipeline on as few machines as possible may take over instead."""
        cuts = list(kept)
        survivors = {node for placement in broken for node, _, _ in placement}
        for placement in broken:
            if len(cuts) < self._wanted and (mended := self._mend(placement, cuts, survivors)):
                cuts.append(mended)
        if kept or len(cuts) > 1 or any(map(self._is_loaded, cuts)):
            return cuts
        new = self._first(FETCH_GAIN, frugal=True)
        if new is None or (cuts and self._price(cuts[0]) <= self._price(new) * MOVE_GAIN):
            return cuts
        return [new]

    def _price(self, cut: Cut) -> float:
        """The seconds of a session, with a penalty if files must be fetched first."""
        return self._seconds(cut) * (1.0 if all(map(self._has_files, cut.order)) else FETCH_GAIN)

    def _is_loaded(self, cut: Cut) -> bool:
        stages = as_placement(self._problem, cut)
        return all((start, end) in self.held.get(node, ()) for node, start, end in stages)

    def _mend(self, broken: Placement, others: Sequence[Cut], survivors: set[str]) -> Cut | None:
        """The same stages, with free nodes in place of the lost ones; None if there are too few."""
        problem = self._problem
        free = [problem.nodes[node] for node in self._free(others) if node not in problem.fallbacks]
        if not any(name in free for name, _, _ in broken):
            return None
        token_s = problem.decode(1).sums[:, -1]

        def price(name: str) -> float:
            node = problem.index_of[name]
            return float(token_s[problem.kinds[node]]) * (
                1 if self._has_files(node) else FETCH_GAIN
            )

        stand_ins = sorted((name for name in free if name not in survivors), key=price)
        stages = []
        for name, start, end in broken:
            if name not in free:
                able = [other for other in stand_ins if problem.can_hold(other, start, end)]
                if not able:
                    return None
                name = min(able, key=lambda other: (start, end) not in self.held.get(other, ()))
                stand_ins.remove(name)
            stages.append((name, start, end))
        return as_cut(problem, tuple(stages)) if is_served(problem, tuple(stages)) else None

    def _with_further(self, cuts: list[Cut]) -> list[Cut]:
        """Add pipelines on free nodes, up to the wanted number."""
        missing = self._wanted - len(cuts)
        if not cuts or missing <= 0:
            return cuts
        further = self._replicas(self._free(cuts), missing)
        if self._basis.load:
            # A slower pipeline would answer hardly sooner than the crowded ones.
            limit = self._basis.load / REPLICA_GAIN * min(map(self._seconds, cuts))
            further = [cut for cut in further if self._seconds(cut) < limit]
        return cuts + further[:missing]

    def _replicas(self, nodes: Sequence[int], wanted: int) -> list[Cut]:
        """Pipelines for throughput, the best first. A device that holds the whole model serves
        alone, and so does a machine. The others are divided."""
        problem = self._problem
        cuts = []
        left = []
        for machine in machines_of(problem, nodes):
            alone = [node for node in machine if self._holds_alone(node)]
            cuts += [score(problem, (node,), (problem.last,)) for node in alone]
            gpus = [node for node in machine if node not in alone and node not in problem.fallbacks]
            if gpus and not alone and (cut := self._search.fastest(machine)):
                cuts += divide(problem, gpus) or [cut]
            else:
                left += gpus
        if left:
            cuts += self._as_held(divide(problem, sorted(left), wanted - len(cuts)), left)

        def value(cut: Cut) -> float:
            return cut.value * (MOVE_GAIN if all(map(self._has_files, cut.order)) else 1.0)

        return sorted(cuts, key=value, reverse=True)

    def _holds_alone(self, node: int) -> bool:
        problem = self._problem
        budget = replace(problem.budgets[problem.nodes[node]], host=0)
        return not budget.is_fallback and problem.sizes.fits(budget, 0, problem.model.layers)

    def _free(self, cuts: Sequence[Cut]) -> list[int]:
        used = {node for cut in cuts for node in cut.order}
        return [node for node in range(len(self._problem.nodes)) if node not in used]

    def _as_held(self, cuts: list[Cut], nodes: Sequence[int]) -> list[Cut]:
        """Give `nodes` the layers that they hold already, where that costs little."""
        if not self.held:
            return cuts
        left = list(nodes)
        adapted = []
        for cut in cuts:
            best = renamed(self._problem, cut, left, self.held)
            held = _with_held_ranges(self._problem, self.held, best)
            adapted.append(best if self._seconds(best) * MOVE_GAIN < self._seconds(held) else held)
        return adapted


def disjoint(placements: Iterable[Placement]) -> list[Placement]:
    """Take pipelines in order, skipping those that share a device with an earlier one."""
    used: set[str] = set()
    kept = []
    for placement in placements:
        if used.isdisjoint(devices := devices_of(placement)):
            used |= devices
            kept.append(placement)
    return kept


def _with_joined(problem: Problem, basis: Basis) -> list[Placement]:
    """The previous pipelines, and those that loaded stages make. These replace any that share a
    node with them, which are broken or still loading."""
    loaded = {(stage.node, stage.start, stage.end) for stage in basis.loaded}
    whole = (c for c in basis.previous if loaded.issuperset(c) and is_served(problem, c))
    busy = {node for placement in whole for node, _, _ in placement}
    joined = join_loaded(problem, [stage for stage in loaded if stage[0] not in busy])
    used = {node for placement in joined for node, _, _ in placement}
    return [c for c in basis.previous if used.isdisjoint(node for node, _, _ in c)] + joined


def is_served(problem: Problem, placement: Placement) -> bool:
    """Whether `placement` is a pipeline of this model that fits these nodes as they are now."""
    names = {node for node, _, _ in placement}
    return (
        len(names) == len(placement)
        and covers(placement, problem.model.layers)
        and all(problem.can_hold(*stage) for stage in placement)
        and all(
            start == reached or node in problem.skipping
            for (_, _, reached), (node, start, _) in pairwise(placement)
        )
    )


def _with_held_ranges(problem: Problem, held: LoadedRanges, cut: Cut) -> Cut:
    """The same nodes in the same order, with layers that they hold already as far as possible."""
    at = problem.cut_at
    ranges = [
        {(at[a], at[b]) for a, b in held.get(problem.nodes[node], ()) if a in at and b in at}
        for node in cut.order
    ]
    if not any(ranges):
        return cut
    cuts, weights = problem.cuts, problem.sizes.weights
    # For each cut where a stage may end: bytes to load, how far the ends are from those of `cut`,
    # and the ends.
    ways: dict[int, tuple[int, int, tuple[int, ...]]] = {0: (0, 0, ())}
    following = [*ranges[1:], set()]
    for node, usual, own, others in zip(cut.order, cut.ends, ranges, following, strict=True):
        before, ways = ways, {}
        for end in {usual, *(end for _, end in own), *(start for start, _ in others)}:
            found = [
                (
                    size + (0 if (start, end) in own else weights(cuts[start], cuts[end])),
                    distance + abs(end - usual),
                    (*way, end),
                )
                for start, (size, distance, way) in before.items()
                if problem.fits(problem.kinds[node])[start, end]
            ]
            if found:
                ways[end] = min(found)
    _, _, ends = ways.get(cut.ends[-1], (0, 0, cut.ends))
    return score(problem, cut.order, ends)
