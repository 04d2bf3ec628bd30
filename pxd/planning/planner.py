"""Divides nodes into pipelines for throughput. `replan.py` takes further pipelines from here.

The `auto` strategy maximizes the pipelines' total peak tokens/s. A pipeline that exceeds the
workload's latency bound counts for less. To survive the loss of a machine, it gives up as much as
`auto.redundancy.MAX_REDUNDANCY_COST` of that total.

Small or uniform clusters are searched exactly. Others get a local search, which starts from the
classic allocators' plans and from groups of nearby nodes. The classic plans always compete too.

The classic allocators are Parallax's `greedy` and `dp`, in `strategies/`. A node is a device or
tensor-parallel group, given by its id or as an index into `Problem.node_ids`.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from pxd.planning.auto.cutting import (
    LoadedRanges,
    as_placement,
    find_best_pipelines,
    score_placement,
)
from pxd.planning.auto.estimate import ScoredPipeline, estimate_pipeline
from pxd.planning.auto.exact_search import estimate_search_cost, find_best_partitions
from pxd.planning.auto.local_search import LocalSearch, group_nodes_by_latency
from pxd.planning.auto.node_orders import candidate_orders
from pxd.planning.auto.problem import Problem, fill_in_speeds
from pxd.planning.auto.redundancy import choose_best_plan, is_redundant, total_score
from pxd.planning.context import choose_context
from pxd.planning.fixed_layers import build_fixed_pipelines, has_fixed_layers
from pxd.planning.model import Allocation, Placement, StageAllocation
from pxd.planning.result import ClusterPlan, PlanInputs, Strategy
from pxd.planning.session import SessionTimer
from pxd.planning.shortage import find_shortage
from pxd.planning.spares import assign_spares
from pxd.planning.strategies.dynamic import allocate_dp
from pxd.planning.strategies.farthest import find_farthest_chain
from pxd.planning.strategies.given_order import split_exactly
from pxd.planning.strategies.greedy import allocate_greedy

EXACT_EFFORT = 12_000_000
"""The maximum effort for an exact search; see `auto.exact_search.estimate_search_cost`."""
NUM_SEARCH_SEEDS = 3
"""How many starting points the local search gets. They share the effort below."""
SEARCH_EFFORT = 9_000_000
EFFORT_PER_NODE = 30_000


def plan_cluster(inputs: PlanInputs, strategy: Strategy = "auto") -> ClusterPlan:
    """Plan from scratch. The plan has no pipelines if the nodes cannot hold the model.

    The result does not depend on the order of offers and links. Raises ValueError for two offers of
    one node, and for a model whose per-layer values are inconsistent.
    """
    problem = Problem(choose_context(inputs))
    if has_fixed_layers(inputs):
        return plan_fixed_layers(problem)
    nodes = [node for node in range(len(problem.node_ids)) if node not in problem.fallback_cpus]
    pipelines = (
        partition_for_throughput(problem, nodes)
        if strategy == "auto"
        else run_classic_allocator(problem, nodes, strategy)
    )
    return build_cluster_plan(problem, pipelines)


def plan_fixed_layers(problem: Problem, kept: Sequence[Placement] = ()) -> ClusterPlan:
    """Plan nodes that have `--layers`, using `build_fixed_pipelines`. The plan has no spares."""
    placements = build_fixed_pipelines(problem.inputs, problem.sizes, kept)
    pipelines = [score_placement(problem, placement) for placement in placements]
    return replace(build_cluster_plan(problem, pipelines, kept=placements), spares=())


def plan_in_given_order(inputs: PlanInputs, order: Sequence[str]) -> ClusterPlan:
    """One pipeline over exactly these nodes in this order, water-filled by compute, if one fits.

    A node whose compute is not known counts as the mean of the others. Raises ValueError as
    `plan_cluster`, and for a node that is not offered.
    """
    problem = Problem(inputs)
    offers = {offer.id: offer for offer in inputs.offers}
    unknown = [node for node in order if node not in offers]
    if unknown:
        raise ValueError(f"there is no node {unknown[0]!r} to put into a pipeline")
    pipelines = []
    if order and all(node in problem.budgets for node in order):
        budgets = [problem.budgets[node] for node in order]
        speeds = [tflops for tflops, _ in fill_in_speeds([offers[node] for node in order])]
        ranges = split_exactly(problem.sizes, budgets, speeds)
        if ranges is not None:
            placement = tuple((node, *span) for node, span in zip(order, ranges, strict=True))
            pipelines = [score_placement(problem, placement)]
    return build_cluster_plan(problem, pipelines)


def partition_for_throughput(
    problem: Problem, nodes: Sequence[int], wanted: int = 1
) -> list[ScoredPipeline]:
    """Divide `nodes` into pipelines with the `auto` strategy, and return them best first.

    Reaching the `wanted` number of pipelines matters more than their throughput.
    """
    candidates = _find_candidate_plans(problem, nodes)
    # Consider only the plans with `wanted` pipelines or, failing that, with the most.
    count = min(wanted, max(map(len, candidates)))
    best = choose_best_plan([pipelines for pipelines in candidates if len(pipelines) >= count])
    return _best_first(best or _find_tight_fit(problem, nodes))


def _find_candidate_plans(problem: Problem, nodes: Sequence[int]) -> list[list[ScoredPipeline]]:
    classic = [
        run_classic_allocator(problem, nodes, "greedy"),
        run_classic_allocator(problem, nodes, "dp"),
    ]
    if estimate_search_cost(problem, nodes) <= EXACT_EFFORT:
        return [*find_best_partitions(problem, nodes), *classic]
    improver = LocalSearch(problem, nodes)
    seeds = [
        *classic,
        *(
            _allocate_by_region(problem, groups)
            for groups in group_nodes_by_latency(problem, nodes)
        ),
    ]
    best_seeds = sorted(
        seeds, key=lambda pipelines: (is_redundant(pipelines), total_score(pipelines)), reverse=True
    )
    best_seeds = best_seeds[:NUM_SEARCH_SEEDS]
    effort = (SEARCH_EFFORT + EFFORT_PER_NODE * len(nodes)) // len(best_seeds)
    candidates = [*(improver.improve(seed, effort) for seed in best_seeds), *seeds]
    if estimate_search_cost(problem, nodes, quick=True) <= EXACT_EFFORT:
        candidates += find_best_partitions(problem, nodes, quick=True)
    return candidates


def _best_first(pipelines: Sequence[ScoredPipeline]) -> list[ScoredPipeline]:
    return sorted(pipelines, key=lambda pipeline: (-pipeline.score, pipeline.order))


def run_classic_allocator(
    problem: Problem, nodes: Sequence[int], strategy: Strategy
) -> list[ScoredPipeline]:
    """The pipelines of a classic allocator over some nodes of the problem."""
    node_ids = {problem.node_ids[node] for node in nodes}
    offers = [offer for offer in problem.inputs.offers if offer.id in node_ids]
    allocator = allocate_greedy if strategy == "greedy" else allocate_dp
    placements = allocator(problem.model, offers, problem.inputs.settings)
    return [score_placement(problem, placement) for placement in placements]


def build_cluster_plan(
    problem: Problem,
    pipelines: Sequence[ScoredPipeline],
    loaded_ranges: LoadedRanges | None = None,
    kept: Sequence[Placement] = (),
) -> ClusterPlan:
    """Turn `pipelines` into a plan with memory sizes, estimates and spares.

    `loaded_ranges` has the layers that nodes have already loaded.

    `kept` has the placements of pipelines that stay as they are. Their stages may overlap, which a
    `ScoredPipeline` cannot express: A[0, 20) -> B[16, 32) would become A[0, 20) -> B[20, 32).
    """
    offers = problem.inputs.offers
    sizes = problem.sizes
    placements = {score_placement(problem, placement): placement for placement in kept}
    allocations = []
    for pipeline in pipelines:
        placement = placements.get(pipeline) or as_placement(problem, pipeline)
        stages = [allocate_stage(problem, node_id, start, end) for node_id, start, end in placement]
        allocations.append(Allocation(tuple(stages)))
    used = {problem.node_ids[node] for pipeline in pipelines for node in pipeline.order}
    used |= {device_id for group in problem.inputs.groups for device_id in group.device_ids}
    unused = [offer.id for offer in offers if offer.id not in used]
    timer = SessionTimer(problem)
    return ClusterPlan(
        pipelines=tuple(allocations),
        estimates=tuple(estimate_pipeline(problem, timer, pipeline) for pipeline in pipelines),
        spares=assign_spares(problem, pipelines, unused, loaded_ranges or {}),
        objective=total_score(pipelines),
        context=sizes.min_kv_tokens if pipelines else 0,
        shortage=None if pipelines else find_shortage(replace(problem.inputs, model=problem.model)),
    )


def allocate_stage(problem: Problem, node: str, start: int, end: int) -> StageAllocation:
    """Return the weight and KV bytes of layers [start, end) on `node`, which must hold them.

    Weights count as stored in the files (`expansion=1`), even if the node dequantizes them.
    """
    sizes = problem.sizes
    budget = problem.budgets[node]
    if group := problem.groups.get(node):
        ranks = []
        for offer, shard in group.shards:
            rank_sizes = sizes.for_shard(shard, budget.executor)
            weights = rank_sizes.resident_bytes(start, end, expansion=1)
            kv = rank_sizes.min_kv_bytes(start, end)
            ranks.append(StageAllocation(offer, start, end, weights, kv))
        weights = sum(rank.weight_bytes for rank in ranks)
        kv = sum(rank.kv_bytes for rank in ranks)
        return StageAllocation(node, start, end, weights, kv, ranks=tuple(ranks))
    on_host = sizes.min_host_layers(budget, start, end)
    # Parallax's fixed ratios give KV a share of the memory, rather than what the context needs.
    kv = budget.kv_bytes if problem.inputs.settings.has_ratios else sizes.min_kv_bytes(start, end)
    return StageAllocation(
        node,
        start,
        end,
        sizes.resident_bytes(start, end, expansion=1, host_layers=on_host),
        kv,
        on_host,
    )


def _allocate_by_region(problem: Problem, groups: list[list[int]]) -> list[ScoredPipeline]:
    """Form pipelines within each group of nearby nodes, then from the leftover nodes."""
    pipelines = [
        pipeline for group in groups for pipeline in run_classic_allocator(problem, group, "dp")
    ]
    used = {node for pipeline in pipelines for node in pipeline.order}
    leftover = [node for group in groups for node in group if node not in used]
    return pipelines + run_classic_allocator(problem, sorted(leftover), "dp")


def _find_tight_fit(problem: Problem, nodes: Sequence[int]) -> list[ScoredPipeline]:
    """Find a tight fit, which the allocators miss because they assume layers of mean size."""
    budgets = {problem.node_ids[node]: problem.budgets[problem.node_ids[node]] for node in nodes}
    chain = find_farthest_chain(problem.sizes, budgets)
    if chain.end_layer < problem.model.layers:
        return []
    order = tuple(problem.node_index[node_id] for node_id in chain.node_ids)
    [pipeline] = find_best_pipelines(
        problem, [[order, *candidate_orders(problem, order)]], thorough=True
    )
    return [] if pipeline is None else [pipeline]
