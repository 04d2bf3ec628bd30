"""Plans the ideal pipelines: those to take if fetching and loading cost nothing.

The first has the shortest workload (`fastest.py`). Further ones are made of the nodes that are left
(`planner.py`). Nothing here knows what is on a disk.
"""

from collections.abc import Sequence

from pxd.planning.capacity import max_replicas
from pxd.planning.estimate import crowd_tokens_per_s
from pxd.planning.fastest import WorkloadSearch, group_by_machine
from pxd.planning.layout_choice import make_room_for_layout
from pxd.planning.planner import choose_division, divide_into_pipelines
from pxd.planning.problem import Problem
from pxd.planning.workload import TimedPipeline
from pxd.scheduler.cache_sizes import HOUSEHOLD_REQUESTS

MIN_CROWD_GAIN = 1.1
"""How many times faster a crowd must get for idle machines to join a pipeline."""
MAX_SOLO_SLOWDOWN = 1.15
"""How many times slower that may make one agent."""
REPLICA_GAIN = 1.6
"""How many times faster than on a crowded pipeline a request must be on a further one."""


def free_nodes(problem: Problem, pipelines: Sequence[TimedPipeline]) -> list[int]:
    """Return the nodes that none of `pipelines` uses."""
    used = {node for pipeline in pipelines for node in pipeline.order}
    return [node for node in range(len(problem.node_ids)) if node not in used]


class IdealPlanner:
    """Finds the ideal pipelines. `max_pipelines` and `load` are those of `ReplanInputs`."""

    def __init__(self, problem: Problem, max_pipelines: int | None, load: int) -> None:
        self._problem = problem
        self._load = load
        self._search = WorkloadSearch(problem)
        # Copies of an encoder would take memory from the models beside it, and it loads in seconds.
        self.num_wanted = 1 if problem.model.encoder else (max_pipelines or len(problem.node_ids))
        self._num_needed = self.num_wanted
        """Speed is given up for so many pipelines."""
        if max_pipelines is None and problem.can_offload_experts:
            # `--replicas all` would otherwise make a slow pipeline of each GPU and its RAM.
            self._num_needed = 2

    def plan_from_scratch(self) -> list[TimedPipeline]:
        """Return the fastest pipeline and its replicas; none if the model does not fit."""
        fastest = self._search.find_fastest(free_nodes(self._problem, []))
        if fastest is None:
            return []
        laid_out = make_room_for_layout(self._problem, fastest)
        first = self._spread_for_crowd(laid_out)
        replicas = self.plan_replicas([first])
        num_missing = self.num_wanted - len(replicas)
        if num_missing > 1 and len(first.order) > 1:
            # The first pipeline may have taken machines that could serve by themselves.
            nodes = sorted(set(free_nodes(self._problem, replicas)) - self._problem.fallback_cpus)
            divided = self._divide_into_replicas(nodes, self._num_needed - len(replicas))
            if len(divided) > 1:
                return divided[:num_missing] + replicas
        return [first, *replicas]

    def split_into_replicas(self, pipelines: list[TimedPipeline]) -> list[TimedPipeline]:
        """Split the same nodes into more pipelines, if more are wanted and a crowd gains.

        This may give more than the wanted number, so that no node falls idle. It cannot exceed
        `--replicas`, because only autoscaling sets a load.
        """
        inputs = self._problem.inputs
        max_pipelines = max_replicas(inputs.offers, inputs.model, inputs.settings)
        if len(pipelines) >= min(max_pipelines, self.num_wanted):
            return []
        nodes = sorted(node for pipeline in pipelines for node in pipeline.order)
        replicas = self._divide_into_replicas(nodes, self.num_wanted)
        # This interrupts every request, which more pipelines in RAM do not make up for.
        fit_on_gpus = (self._search.fits_without_offloading(new.order) for new in replicas)
        is_faster = choose_division(self._problem, [pipelines, replicas]) is replicas
        return replicas if is_faster and len(replicas) > len(pipelines) and all(fit_on_gpus) else []

    def _spread_for_crowd(self, pipeline: TimedPipeline) -> TimedPipeline:
        """With `--parallel`, add the machines that are too few for a replica to a split model, if
        a crowd gains clearly and a single user loses little."""
        problem = self._problem
        if problem.inputs.settings.min_requests <= HOUSEHOLD_REQUESTS or len(pipeline.order) == 1:
            return pipeline
        idle = sorted(set(free_nodes(problem, [pipeline])) - problem.fallback_cpus)
        if not idle or self._search.find_fastest(idle):
            return pipeline
        spread = self._search.find_balanced([*pipeline.order, *idle])
        if spread is None or spread.seconds > pipeline.seconds * MAX_SOLO_SLOWDOWN:
            return pipeline
        gain = crowd_tokens_per_s(problem, [spread]) / crowd_tokens_per_s(problem, [pipeline])
        return spread if gain > MIN_CROWD_GAIN else pipeline

    def plan_replicas(self, pipelines: list[TimedPipeline]) -> list[TimedPipeline]:
        """Return the replicas to add to `pipelines`, up to the wanted number."""
        num_missing = self.num_wanted - len(pipelines)
        if num_missing <= 0:
            return []
        nodes = free_nodes(self._problem, pipelines)
        replicas = self._divide_into_replicas(nodes, self._num_needed - len(pipelines))
        if self._load:
            # A crowded pipeline counts as `load` times slower. A replica must clearly beat that.
            limit_s = self._load / REPLICA_GAIN * min(pipelines).seconds
            replicas = [pipeline for pipeline in replicas if pipeline.seconds < limit_s]
        return replicas[:num_missing]

    def _divide_into_replicas(
        self, nodes: Sequence[int], min_pipelines: int
    ) -> list[TimedPipeline]:
        """Divide `nodes` into pipelines, and return them best first.

        A device or a machine's GPUs that hold the whole model serve alone. The other devices form
        pipelines across machines. Speed is given up to reach `min_pipelines`, if the nodes can
        hold so many. There is no upper limit.
        """
        problem = self._problem
        pipelines = []
        leftover = []
        in_ram = []
        for machine in group_by_machine(problem, nodes):
            devices = [node for node in machine if node not in problem.fallback_cpus]
            standalone = [node for node in devices if self._search.fits_without_offloading((node,))]
            for node in standalone:
                pipelines.append(self._search.timer.time_pipeline([node], [problem.last_cut_index]))
            gpus = [node for node in devices if node not in standalone]
            if gpus and not standalone and (pipeline := self._search.find_fastest(machine)):
                # The machine holds the model. Use only its GPUs if they suffice.
                divided = divide_into_pipelines(problem, gpus) or [pipeline]
                divided = [make_room_for_layout(problem, new) for new in divided]
                if self._search.fits_without_offloading(tuple(gpus)):
                    pipelines += divided
                    continue
                in_ram += divided
            leftover += gpus
        if leftover:
            num_missing = max(min_pipelines - len(pipelines), 0)
            pipelines += self._pool_gpus(leftover, in_ram, num_missing)
        return sorted(pipelines)

    def _pool_gpus(
        self, gpus: list[int], in_ram: list[TimedPipeline], min_pipelines: int
    ) -> list[TimedPipeline]:
        """Form pipelines across machines. `in_ram` has those that single machines form with the
        help of their RAM, which are taken instead if they serve a crowd better."""
        pooled = divide_into_pipelines(self._problem, sorted(gpus), min_pipelines)
        pooled = [make_room_for_layout(self._problem, new) for new in pooled]
        if not in_ram:
            return pooled
        unused = set(free_nodes(self._problem, pooled))
        pooled += [pipeline for pipeline in in_ram if unused.issuperset(pipeline.order)]
        others = sorted(set(gpus).intersection(free_nodes(self._problem, in_ram)))
        rest = self._pool_gpus(others, [], min_pipelines - len(in_ram)) if others else []
        return choose_division(self._problem, [in_ram + rest, pooled], min_pipelines)
