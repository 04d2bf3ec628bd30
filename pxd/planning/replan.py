"""Replans after a cluster change, keeping healthy pipelines and moving few weights.

Loaded stages of pipelines that lost a node are joined where they cover the model. The rest of these
pipelines, and nodes that are free, are planned anew; the others stay as they are, unless a free
node would make one of them so much faster that reloading it pays.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise

from msgspec.structs import replace

from pxd.planning.auto.cutting import LoadedRanges, as_cut, as_placement, best_cuts, renamed
from pxd.planning.auto.estimate import Cut, score
from pxd.planning.auto.node_orders import few_orders
from pxd.planning.auto.problem import Problem
from pxd.planning.auto.redundancy import is_near, is_redundant, preferred, value_of
from pxd.planning.context import context_of_placement, for_tokens, with_context, without_slow_stages
from pxd.planning.fixed_layers import has_fixed
from pxd.planning.groups import devices_of
from pxd.planning.loaded_stages import join_loaded
from pxd.planning.model import Placement, covers
from pxd.planning.planner import describe_plan, divide, divide_in_several, plan_fixed
from pxd.planning.result import Basis, ClusterPlan

INSERT_GAIN = 0.15
REBALANCE_GAIN = 0.25
CONTEXT_GAIN = 0.1
"""How much longer a context must get for weights to be moved, unless it gets as long as it may."""
_TIE = 1e-6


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
    gain = 0.0 if best == settings.max_kv_tokens else CONTEXT_GAIN
    grows = basis.rebalance and best > max(held) * (1 + gain)
    return replace(basis, inputs=for_tokens(inputs, best if grows else min(held)))


def decide(basis: Basis) -> ClusterPlan:
    """The plan that follows from `basis`, on every node that computes it. Its context must
    have been decided.

    Pipelines that all their nodes can still serve are kept exactly. Only with `rebalance` may a
    free node join one of them, or a plan from scratch replace them all where that gains a lot.
    Raises ValueError as `planner.plan_cluster`.
    """
    problem = Problem(basis.inputs)
    held: defaultdict[str, set[tuple[int, int]]] = defaultdict(set)
    for node, start, end in (stage for placement in basis.previous for stage in placement):
        held[node].add((start, end))
    for spare in basis.spares:
        held[spare.node].add((spare.start, spare.end))
    previous = _with_joined(problem, basis)
    served = disjoint(placement for placement in previous if is_served(problem, placement))
    if has_fixed(basis.inputs):
        return plan_fixed(problem, served)
    everything = range(len(problem.nodes))
    kept = [as_cut(problem, placement) for placement in served]
    used = {node for cut in kept for node in cut.order}
    free = [node for node in everything if node not in used]
    broken = len(kept) < len(previous)
    limit = 1 if problem.model.encoder else basis.max_pipelines
    # A second pipeline that is not allowed must not weaken the first.
    redundant = not kept and limit != 1
    fresh = kept
    if basis.rebalance or broken or not previous:
        fresh = _divide(problem, held, everything, redundant=limit != 1)[:limit]
    choices = [
        (kept + _divide(problem, held, free, redundant=redundant))[:limit],
        (kept + _mended(problem, previous, held, free, redundant=redundant))[:limit],
    ]
    there = {(cut.order, cut.ends) for cut in fresh}
    if all((cut.order, cut.ends) in there for cut in kept):
        choices.insert(0, fresh)
    cuts = _cheapest_of_best(problem, held, choices, broken=broken)
    if basis.rebalance and not broken and limit is None:
        cuts = _with_one_more(problem, everything, kept, cuts)
    if basis.rebalance and _pays(fresh, cuts):
        cuts = fresh
    elif basis.second and len(cuts) == 1 and limit is None:
        # Compare with the current plan: a faster single pipeline is not on offer here.
        several = divide_in_several(problem, everything)
        cuts = several if several and is_near(several, cuts) else cuts
    plan = describe_plan(problem, cuts, held, served)
    return plan if limit is None else replace(plan, spares=())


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


def _pays(fresh: Sequence[Cut], cuts: Sequence[Cut]) -> bool:
    """Whether `fresh` gains enough to interrupt `cuts`. Adding a second pipeline may cost less than
    it takes to remove it again, so plans do not flap."""
    if is_redundant(fresh) and not is_redundant(cuts):
        return is_near(fresh, cuts)
    return value_of(fresh) > value_of(cuts) * (1 + REBALANCE_GAIN)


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


def moved_bytes(problem: Problem, held: LoadedRanges, cuts: Sequence[Cut]) -> int:
    """Bytes of weights that nodes must load which they do not hold yet."""
    total, weights = 0, problem.sizes.weights
    for node, start, end in (stage for cut in cuts for stage in as_placement(problem, cut)):
        common = (
            weights(max(start, low), min(end, high))
            for low, high in held.get(node, ())
            if max(start, low) < min(end, high)
        )
        total += weights(start, end) - max(common, default=0)
    return total


def _divide(
    problem: Problem, held: LoadedRanges, nodes: Sequence[int], *, redundant: bool = True
) -> list[Cut]:
    """As `divide`, but nodes get what they hold where that costs little."""
    cuts = divide(problem, nodes, redundant=redundant)
    if held:
        left = list(nodes)
        cuts = [renamed(problem, cut, left, held) for cut in cuts]
    return [_as_held(problem, held, cut) for cut in cuts]


def _as_held(problem: Problem, held: LoadedRanges, cut: Cut) -> Cut:
    """The same nodes in the same order with layers that they hold already, as far as there are any,
    unless `cut` is better by `INSERT_GAIN`."""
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
                if problem.fits[problem.kinds[node], start, end]
            ]
            if found:
                ways[end] = min(found)
    _, _, ends = ways.get(cut.ends[-1], (0, 0, cut.ends))
    other = score(problem, cut.order, ends)
    return cut if cut.value >= other.value * (1 + INSERT_GAIN) else other


def _mended(
    problem: Problem,
    previous: Sequence[Placement],
    held: LoadedRanges,
    free: list[int],
    *,
    redundant: bool,
) -> list[Cut]:
    """Broken pipelines with spares replacing lost nodes, as far as there are any."""
    names = [problem.nodes[node] for node in free]
    survivors = {node for placement in previous for node, _, _ in placement}
    spares = [name for name in names if name not in survivors]
    mended = []
    for placement in previous:
        if is_served(problem, placement) or not any(node in names for node, _, _ in placement):
            continue
        whole: list[tuple[str, int, int]] = []
        for node, start, end in placement:
            able = [node] if node in names else spares
            fitting = [
                name for name in able if problem.sizes.fits(problem.budgets[name], start, end)
            ]
            if not fitting:
                break
            chosen = min(fitting, key=lambda name: (start, end) not in held.get(name, ()))
            whole.append((chosen, start, end))
            spares = [name for name in spares if name != chosen]
        if len(whole) == len(placement) and is_served(problem, tuple(whole)):
            mended.append(as_cut(problem, tuple(whole)))
    used = {node for cut in mended for node in cut.order}
    left = [node for node in free if node not in used]
    return mended + _divide(problem, held, left, redundant=redundant and not mended)


def _cheapest_of_best(
    problem: Problem, held: LoadedRanges, choices: Sequence[list[Cut]], *, broken: bool
) -> list[Cut]:
    """Prefer a plan that serves at once, even if another one would gain a little."""
    best = preferred(choices)
    if broken:
        near = [cuts for cuts in choices if value_of(cuts) * (1 + INSERT_GAIN) > value_of(best)]
        at_once = [cuts for cuts in near if not moved_bytes(problem, held, cuts)]
        if at_once:
            return preferred(at_once)
    equal = [
        cuts
        for cuts in choices
        if value_of(cuts) >= value_of(best) * (1 - _TIE)
        and is_redundant(cuts) == is_redundant(best)
    ]
    return min(equal, key=lambda cuts: moved_bytes(problem, held, cuts))


def _with_one_more(
    problem: Problem, nodes: Sequence[int], kept: Sequence[Cut], cuts: list[Cut]
) -> list[Cut]:
    """The plan with a free node in the pipeline that gains most by it, if any gains enough."""
    used = {node for cut in cuts for node in cut.order}
    free = [node for node in nodes if node not in used]
    distinct = {problem.alike[node]: node for node in reversed(free)}
    max_gain, best = 0.0, cuts
    for cut in kept:
        choices = [few_orders(problem, (*cut.order, node)) for node in sorted(distinct.values())]
        for grown in best_cuts(problem, choices):
            if grown is None or grown.value < cut.value * (1 + INSERT_GAIN):
                continue
            if without_slow_stages(problem, grown) != grown:
                continue
            if grown.value - cut.value > max_gain * (1 + _TIE):
                max_gain = grown.value - cut.value
                best = [grown if other == cut else other for other in cuts]
    return best
