"""Decides on a model's pipelines, keeping healthy ones and moving few weights.

The first pipeline has the shortest session (`fastest.py`). Further ones are made of the nodes that
are left, for throughput (`planner.py`). After the loss of a node, serving again soon comes first.

A pipeline has two forms here. A `Placement` names offers and layer ranges, so it outlives a plan.
A `Cut` has indices into one `Problem`, and a score. A "node" of a problem is a device or TP group.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from pxd.planning.auto.cutting import LoadedRanges, as_cut, as_placement, renamed
from pxd.planning.auto.estimate import Cut, score
from pxd.planning.auto.problem import Problem
from pxd.planning.auto.redundancy import is_near
from pxd.planning.capacity import max_copies
from pxd.planning.context import context_of_placement, for_tokens, target_context, with_context
from pxd.planning.fastest import MACHINE_GAIN, SessionSearch, machines_of
from pxd.planning.fixed_layers import has_fixed
from pxd.planning.loaded_stages import join_loaded
from pxd.planning.model import Placement, covers
from pxd.planning.planner import describe_plan, divide, plan_fixed
from pxd.planning.result import Basis, ClusterPlan
from pxd.planning.tensor_parallel.groups import devices_of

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
    inputs = with_context(basis.inputs)
    settings = basis.inputs.settings
    best_tokens = inputs.settings.min_kv_tokens
    shortest = for_tokens(inputs, settings.min_kv_tokens)
    problem = Problem(shortest)
    served = (
        placement for placement in _with_joined(problem, basis) if is_served(problem, placement)
    )
    kept_tokens = [context_of_placement(shortest, placement, best_tokens) for placement in served]
    if not kept_tokens:
        kept_tokens = [best_tokens]
    min_gain = 0.0 if best_tokens == target_context(settings) else CONTEXT_GAIN
    grows = basis.rebalance and best_tokens > max(kept_tokens) * (1 + min_gain)
    return replace(basis, inputs=for_tokens(inputs, best_tokens if grows else min(kept_tokens)))


def decide(basis: Basis) -> ClusterPlan:
    """Return the plan for `basis`, whose context must already be decided.

    Every node computes the same result. Pipelines that their nodes can still serve are kept
    exactly. Only with `rebalance`, or under a heavy load, may a plan from scratch replace them.
    Raises ValueError as `planner.plan_cluster` does.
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
    """Keeps, repairs and adds pipelines for one call of `decide`."""

    def __init__(self, problem: Problem, basis: Basis) -> None:
        self._problem = problem
        self._basis = basis
        self._search = SessionSearch(problem)
        self._seconds = self._search.seconds
        # Copies of an encoder would take memory from the models beside it, and it loads in seconds.
        self._num_wanted = 1 if problem.model.encoder else basis.max_pipelines or len(problem.nodes)
        self.held: defaultdict[str, set[tuple[int, int]]] = defaultdict(set)
        """The layer ranges of each node in the previous plan, as a stage or as a spare."""
        for node, start, end in (stage for placement in basis.previous for stage in placement):
            self.held[node].add((start, end))
        for spare in basis.spares:
            self.held[spare.node].add((spare.start, spare.end))

    def pipelines(self, kept: list[Cut], broken: Sequence[Placement]) -> list[Cut]:
        """Return the new plan's pipelines, given the previous ones that are `kept` or `broken`."""
        basis = self._basis
        if len(kept) > self._num_wanted:
            kept = sorted(kept, key=self._seconds)[: self._num_wanted]
        has_idle_groups = self._problem.groups and not any(map(self._has_group, kept))
        if not kept and (basis.rebalance or not broken):
            return self._from_scratch()
        cuts = self._add_replicas(self._add_repaired(kept, broken))
        if basis.rebalance or has_idle_groups:
            fresh = self._from_scratch()
            if self._is_better(fresh, cuts):
                return fresh
        if basis.load >= HEAVY_LOAD and len(cuts) < self._num_wanted:
            return self._split_into_replicas(cuts)
        return cuts

    def _split_into_replicas(self, cuts: list[Cut]) -> list[Cut]:
        """Split the same nodes into more pipelines, or return `cuts` if that fails or costs too
        much throughput."""
        inputs = self._problem.inputs
        if max_copies(inputs.offers, inputs.model, inputs.settings) <= len(cuts):
            return cuts
        nodes = sorted(node for cut in cuts for node in cut.order)
        replicas = self._replicas(nodes, self._num_wanted)
        return replicas if len(replicas) > len(cuts) and is_near(replicas, cuts) else cuts

    def _is_better(self, fresh: Sequence[Cut], cuts: Sequence[Cut]) -> bool:
        """Return whether the `fresh` pipelines are worth replacing `cuts`."""
        if any(map(self._has_group, fresh)) and not any(map(self._has_group, cuts)):
            return True
        if len(fresh) != len(cuts) or not cuts:
            return len(fresh) > len(cuts)
        return min(map(self._seconds, fresh)) * MOVE_GAIN < min(map(self._seconds, cuts))

    def _has_group(self, cut: Cut) -> bool:
        return any(self._problem.nodes[node] in self._problem.groups for node in cut.order)

    def _from_scratch(self) -> list[Cut]:
        first = self._fastest_pipeline(MACHINE_GAIN)
        if first is None:
            return []
        cuts = self._add_replicas([first])
        if len(cuts) < self._num_wanted and len(first.order) > 1:
            # The first pipeline may have taken machines that could serve by themselves.
            further = cuts[1:]
            num_missing = self._num_wanted - len(further)
            nodes = [
                node for node in self._free_nodes(further) if node not in self._problem.fallbacks
            ]
            replicas = self._replicas(nodes, num_missing)[:num_missing]
            return max(cuts, replicas + further, key=len)
        return cuts

    def _fastest_pipeline(self, fetch_gain: float, *, frugal: bool = False) -> Cut | None:
        """Return the pipeline with the shortest session, or None if the model does not fit.

        Machines that lack the model's files take part only if that makes the session `fetch_gain`
        times as fast.
        """
        problem = self._problem
        nodes = self._free_nodes([])
        # `--tp` asks for groups, whether or not they pay.
        groups = [node for node in nodes if problem.nodes[node] in problem.groups]
        if grouped := self._search.fastest(groups, frugal=frugal):
            return grouped
        best = self._search.fastest(nodes, frugal=frugal)
        if best is None:
            return None
        local = self._search.fastest(filter(self._has_files, nodes), frugal=frugal)
        if local and self._seconds(local) <= self._seconds(best) * fetch_gain:
            return self._reuse_held_layers([local], [*filter(self._has_files, nodes)])[0]
        return self._reuse_held_layers([best], nodes)[0]

    def _has_files(self, node: int) -> bool:
        problem = self._problem
        return problem.nodes[node] in self.held or problem.machine_of(node) in self._basis.on_disk

    def _add_repaired(self, kept: list[Cut], broken: Sequence[Placement]) -> list[Cut]:
        """Add the broken pipelines in which free nodes can replace the lost ones. If nothing else
        serves, a new pipeline on as few machines as possible may take over instead."""
        cuts = list(kept)
        survivors = {node for placement in broken for node, _, _ in placement}
        for placement in broken:
            if len(cuts) >= self._num_wanted:
                break
            if mended := self._repair(placement, cuts, survivors):
                cuts.append(mended)
        if kept or len(cuts) > 1 or any(map(self._is_loaded, cuts)):
            return cuts
        new = self._fastest_pipeline(FETCH_GAIN, frugal=True)
        if new is None:
            return cuts
        if cuts and self._penalized_seconds(cuts[0]) <= self._penalized_seconds(new) * MOVE_GAIN:
            return cuts
        return [new]

    def _penalized_seconds(self, cut: Cut) -> float:
        """The seconds of a session, with a penalty if files must be fetched first."""
        return self._seconds(cut) * (1.0 if all(map(self._has_files, cut.order)) else FETCH_GAIN)

    def _is_loaded(self, cut: Cut) -> bool:
        stages = as_placement(self._problem, cut)
        return all((start, end) in self.held.get(node, ()) for node, start, end in stages)

    def _repair(self, broken: Placement, others: Sequence[Cut], survivors: set[str]) -> Cut | None:
        """Replace the lost nodes of a `broken` pipeline with free ones, or return None.

        Nodes of the pipelines in `others` are not free. `survivors` are reserved for the broken
        pipelines that they belong to.
        """
        problem = self._problem
        free = [
            problem.nodes[node]
            for node in self._free_nodes(others)
            if node not in problem.fallbacks
        ]
        if not any(name in free for name, _, _ in broken):
            return None
        token_s = problem.decode(1).sums[:, -1]

        def price(name: str) -> float:
            node = problem.index_of[name]
            penalty = 1 if self._has_files(node) else FETCH_GAIN
            return float(token_s[problem.kinds[node]]) * penalty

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

    def _add_replicas(self, cuts: list[Cut]) -> list[Cut]:
        """Add pipelines on free nodes, up to the wanted number."""
        num_missing = self._num_wanted - len(cuts)
        if not cuts or num_missing <= 0:
            return cuts
        further = self._replicas(self._free_nodes(cuts), num_missing)
        if self._basis.load:
            # A slower pipeline would answer hardly sooner than the crowded ones.
            limit_s = self._basis.load / REPLICA_GAIN * min(map(self._seconds, cuts))
            further = [cut for cut in further if self._seconds(cut) < limit_s]
        return cuts + further[:num_missing]

    def _replicas(self, nodes: Sequence[int], wanted: int) -> list[Cut]:
        """Divide `nodes` into pipelines for throughput, and return them best first.

        A device or machine that holds the whole model serves alone. The remaining devices form
        pipelines across machines.
        """
        problem = self._problem
        cuts = []
        leftover = []
        for machine in machines_of(problem, nodes):
            alone = [node for node in machine if self._holds_alone(node)]
            cuts += [score(problem, (node,), (problem.last,)) for node in alone]
            gpus = [node for node in machine if node not in alone and node not in problem.fallbacks]
            if gpus and not alone and (cut := self._search.fastest(machine)):
                cuts += divide(problem, gpus) or [cut]
            else:
                leftover += gpus
        if leftover:
            divided = divide(problem, sorted(leftover), wanted - len(cuts))
            cuts += self._reuse_held_layers(divided, leftover)

        def value(cut: Cut) -> float:
            return cut.value * (MOVE_GAIN if all(map(self._has_files, cut.order)) else 1.0)

        return sorted(cuts, key=value, reverse=True)

    def _holds_alone(self, node: int) -> bool:
        problem = self._problem
        budget = replace(problem.budgets[problem.nodes[node]], host=0)
        return not budget.is_fallback and problem.sizes.fits(budget, 0, problem.model.layers)

    def _free_nodes(self, cuts: Sequence[Cut]) -> list[int]:
        used = {node for cut in cuts for node in cut.order}
        return [node for node in range(len(self._problem.nodes)) if node not in used]

    def _reuse_held_layers(self, cuts: list[Cut], nodes: Sequence[int]) -> list[Cut]:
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
        devices = devices_of(placement)
        if used.isdisjoint(devices):
            used |= devices
            kept.append(placement)
    return kept


def _with_joined(problem: Problem, basis: Basis) -> list[Placement]:
    """Return the previous pipelines, plus new ones joined from stages that are already loaded.

    A joined pipeline replaces any previous one that shares a node with it. Those are broken or
    still loading.
    """
    loaded = {(stage.node, stage.start, stage.end) for stage in basis.loaded}
    intact = (old for old in basis.previous if loaded.issuperset(old) and is_served(problem, old))
    busy = {node for placement in intact for node, _, _ in placement}
    joined = join_loaded(problem, [stage for stage in loaded if stage[0] not in busy])
    used = {node for placement in joined for node, _, _ in placement}
    return [old for old in basis.previous if used.isdisjoint(node for node, _, _ in old)] + joined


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


class _PartialSplit(NamedTuple):
    """Where the first stages of a pipeline end. In tuple order, the smallest split is the best."""

    bytes_to_load: int
    distance: int
    """How far `ends` are from the original ends, in total."""
    ends: tuple[int, ...]


def _with_held_ranges(problem: Problem, held: LoadedRanges, cut: Cut) -> Cut:
    """Move a pipeline's stage boundaries so that its nodes load as few new bytes as possible.

    This is a dynamic program over the stages, whose nodes and order stay. A stage may end where it
    does now, where a range that its node holds ends, or where one of the next node starts.
    """
    at = problem.cut_at
    ranges = [
        {(at[a], at[b]) for a, b in held.get(problem.nodes[node], ()) if a in at and b in at}
        for node in cut.order
    ]
    if not any(ranges):
        return cut
    cuts = problem.cuts
    weights = problem.sizes.weights
    best_by_end = {0: _PartialSplit(bytes_to_load=0, distance=0, ends=())}
    following = [*ranges[1:], set()]
    stages = zip(cut.order, cut.ends, ranges, following, strict=True)
    for node, original_end, loaded, next_loaded in stages:
        best_by_start = best_by_end
        best_by_end = {}
        loaded_ends = (end for _, end in loaded)
        next_starts = (start for start, _ in next_loaded)
        for end in {original_end, *loaded_ends, *next_starts}:
            candidates = []
            for start, split in best_by_start.items():
                if not problem.fits(problem.kinds[node])[start, end]:
                    continue
                new_bytes = 0 if (start, end) in loaded else weights(cuts[start], cuts[end])
                extended = _PartialSplit(
                    bytes_to_load=split.bytes_to_load + new_bytes,
                    distance=split.distance + abs(end - original_end),
                    ends=(*split.ends, end),
                )
                candidates.append(extended)
            if candidates:
                best_by_end[end] = min(candidates)
    best = best_by_end.get(cut.ends[-1])
    return score(problem, cut.order, cut.ends if best is None else best.ends)
