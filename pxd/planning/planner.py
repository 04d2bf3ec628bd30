"""Divides nodes into pipelines for throughput. `replan.py` takes further pipelines from here.

`auto` maximizes the sum over pipelines of their peak tokens/s, where a pipeline slower than the
workload's latency bound counts for less; but it takes two pipelines or more rather than one where
that costs no more than `auto.redundancy.REDUNDANCY_SHARE` of the sum. Few nodes, or few kinds of
nodes, are divided exactly; otherwise the classic allocators and groups of near nodes give starting
points for a local search. The classic allocators' own plans are always among the candidates, so
`auto` is never worse than those, except for what a second pipeline may cost.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from pxd.planning.auto.cutting import LoadedRanges, as_cut, as_placement, best_cuts
from pxd.planning.auto.estimate import Cut, estimate
from pxd.planning.auto.exact_search import best_partitions, effort_of
from pxd.planning.auto.local_search import LocalSearch, regions
from pxd.planning.auto.node_orders import orders
from pxd.planning.auto.problem import Problem, known_speeds
from pxd.planning.auto.redundancy import is_redundant, preferred, value_of
from pxd.planning.context import with_context
from pxd.planning.fixed_layers import fixed_placements, has_fixed
from pxd.planning.model import Allocation, Placement, StageAllocation
from pxd.planning.result import ClusterPlan, PlanInputs, Strategy
from pxd.planning.session import SessionTimer
from pxd.planning.shortage import find_shortage
from pxd.planning.spares import stand_by
from pxd.planning.strategies.dynamic import dynamic
from pxd.planning.strategies.farthest import farthest_placement
from pxd.planning.strategies.given_order import cut_placement
from pxd.planning.strategies.greedy import greedy

EXACT_EFFORT = 12_000_000
"""The maximum effort for an exact search; see `auto.exact_search.effort_of`."""
SEARCHES = 3
SEARCH_EFFORT = 9_000_000
EFFORT_PER_NODE = 30_000


def plan_cluster(inputs: PlanInputs, strategy: Strategy = "auto") -> ClusterPlan:
    """Plan from scratch. The plan has no pipelines if the nodes cannot hold the model.

    The result does not depend on the order of offers and links. Raises ValueError for two offers of
    one node, and for a model whose per-layer values are inconsistent.
    """
    problem = Problem(with_context(inputs))
    if has_fixed(inputs):
        return plan_fixed(problem)
    nodes = [node for node in range(len(problem.nodes)) if node not in problem.fallbacks]
    cuts = divide(problem, nodes) if strategy == "auto" else allocate(problem, nodes, strategy)
    return describe_plan(problem, cuts)


def plan_fixed(problem: Problem, kept: Sequence[Placement] = ()) -> ClusterPlan:
    """Plan nodes that have `--layers`, using `fixed_placements`. The plan has no spares."""
    placements = fixed_placements(problem.inputs, problem.sizes, kept)
    cuts = [as_cut(problem, placement) for placement in placements]
    return replace(describe_plan(problem, cuts, kept=placements), spares=())


def plan_placement(inputs: PlanInputs, order: Sequence[str]) -> ClusterPlan:
    """One pipeline over exactly these nodes in this order, water-filled by compute, if one fits.

    A node whose compute is not known counts as the mean of the others. Raises ValueError as
    `plan_cluster`, and for a node that is not offered.
    """
    problem = Problem(inputs)
    offers = {offer.id: offer for offer in inputs.offers}
    unknown = [node for node in order if node not in offers]
    if unknown:
        raise ValueError(f"there is no node {unknown[0]!r} to put into a pipeline")
    cuts = []
    if order and all(node in problem.budgets for node in order):
        budgets = [problem.budgets[node] for node in order]
        speeds = [tflops for tflops, _ in known_speeds([offers[node] for node in order])]
        ranges = cut_placement(problem.sizes, budgets, speeds)
        if ranges is not None:
            placement = tuple((node, *span) for node, span in zip(order, ranges, strict=True))
            cuts = [as_cut(problem, placement)]
    return describe_plan(problem, cuts)


def divide(problem: Problem, nodes: Sequence[int], wanted: int = 1) -> list[Cut]:
    """Divide `nodes` into pipelines with the `auto` strategy, and return them best first.

    Reaching the `wanted` number of pipelines matters more than their throughput.
    """
    candidates = _candidates(problem, nodes)
    count = min(wanted, max(map(len, candidates)))
    best = preferred([cuts for cuts in candidates if len(cuts) >= count])
    return _best_first(best or _only_placement(problem, nodes))


def _candidates(problem: Problem, nodes: Sequence[int]) -> list[list[Cut]]:
    classic = [allocate(problem, nodes, "greedy"), allocate(problem, nodes, "dp")]
    if effort_of(problem, nodes) <= EXACT_EFFORT:
        return [*best_partitions(problem, nodes), *classic]
    improver = LocalSearch(problem, nodes)
    seeds = [*classic, *(_by_region(problem, groups) for groups in regions(problem, nodes))]
    best_seeds = sorted(seeds, key=lambda cuts: (is_redundant(cuts), value_of(cuts)), reverse=True)
    best_seeds = best_seeds[:SEARCHES]
    effort = (SEARCH_EFFORT + EFFORT_PER_NODE * len(nodes)) // len(best_seeds)
    candidates = [*(improver.improve(seed, effort) for seed in best_seeds), *seeds]
    if effort_of(problem, nodes, thrifty=True) <= EXACT_EFFORT:
        candidates += best_partitions(problem, nodes, thrifty=True)
    return candidates


def _best_first(cuts: Sequence[Cut]) -> list[Cut]:
    return sorted(cuts, key=lambda cut: (-cut.value, cut.order))


def allocate(problem: Problem, nodes: Sequence[int], strategy: Strategy) -> list[Cut]:
    """The pipelines of a classic allocator over some nodes of the problem."""
    names = {problem.nodes[node] for node in nodes}
    offers = [offer for offer in problem.inputs.offers if offer.id in names]
    allocator = greedy if strategy == "greedy" else dynamic
    placements = allocator(problem.model, offers, problem.inputs.settings)
    return [as_cut(problem, placement) for placement in placements]


def describe_plan(
    problem: Problem,
    cuts: Sequence[Cut],
    held: LoadedRanges | None = None,
    kept: Sequence[Placement] = (),
) -> ClusterPlan:
    """Turn `cuts` into a plan with memory sizes, estimates and spares.

    `held` has the layers that nodes have already loaded. A cut has only the layers that its stages
    run, but pipelines in `kept` also keep the layers that they skip.
    """
    offers = problem.inputs.offers
    sizes = problem.sizes
    placements = {as_cut(problem, placement): placement for placement in kept}
    pipelines = [
        Allocation(
            tuple(
                allocate_stage(problem, *stage)
                for stage in placements.get(cut) or as_placement(problem, cut)
            )
        )
        for cut in cuts
    ]
    used = {problem.nodes[node] for cut in cuts for node in cut.order}
    used |= {offer for group in problem.inputs.groups for offer, _ in group.ranks}
    unused = [offer.id for offer in offers if offer.id not in used]
    timer = SessionTimer(problem)
    return ClusterPlan(
        pipelines=tuple(pipelines),
        estimates=tuple(estimate(problem, timer, cut) for cut in cuts),
        spares=stand_by(problem, cuts, unused, held or {}),
        objective=value_of(cuts),
        context=sizes.min_kv_tokens if cuts else 0,
        shortage=None if cuts else find_shortage(replace(problem.inputs, model=problem.model)),
    )


def allocate_stage(problem: Problem, node: str, start: int, end: int) -> StageAllocation:
    """The memory of a stage that fits its node."""
    sizes = problem.sizes
    budget = problem.budgets[node]
    if group := problem.groups.get(node):
        ranks = []
        for offer, shard in group.shards:
            rank_sizes = sizes.of_rank(shard, budget.executor)
            weights = rank_sizes.resident(start, end, 1)
            kv = rank_sizes.min_kv(start, end)
            ranks.append(StageAllocation(offer, start, end, weights, kv))
        weights = sum(rank.weight_bytes for rank in ranks)
        kv = sum(rank.kv_bytes for rank in ranks)
        return StageAllocation(node, start, end, weights, kv, ranks=tuple(ranks))
    on_host = sizes.host_layers(budget, start, end)
    kv = budget.kv if problem.inputs.settings.has_ratios else sizes.min_kv(start, end)
    return StageAllocation(node, start, end, sizes.resident(start, end, 1, on_host), kv, on_host)


def _by_region(problem: Problem, groups: list[list[int]]) -> list[Cut]:
    """Form pipelines within each group of nearby nodes, then from the leftover nodes."""
    cuts = [cut for group in groups for cut in allocate(problem, group, "dp")]
    used = {node for cut in cuts for node in cut.order}
    left = [node for group in groups for node in group if node not in used]
    return cuts + allocate(problem, sorted(left), "dp")


def _only_placement(problem: Problem, nodes: Sequence[int]) -> list[Cut]:
    """Find a tight fit, which the allocators miss because they assume layers of mean size."""
    budgets = {problem.nodes[node]: problem.budgets[problem.nodes[node]] for node in nodes}
    reached, names = farthest_placement(problem.sizes, budgets)
    if reached < problem.model.layers:
        return []
    order = tuple(problem.index_of[name] for name in names)
    [cut] = best_cuts(problem, [[order, *orders(problem, order)]], thorough=True)
    return [] if cut is None else [cut]
