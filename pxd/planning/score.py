"""The score that chooses among placements. The lowest wins; README.md has an example.

    score = time + prices of what must be fetched, loaded and replaced

The unit is the time of the ideal pipeline (`ideal.py`). Prices are not a link's real seconds, so
that Wi-Fi cannot hold a model on a slow machine for ever.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import chain

import numpy as np
from msgspec.structs import astuple

from pxd.planning.estimate import crowd_tokens_per_s
from pxd.planning.fastest import MACHINE_GAIN
from pxd.planning.layout_choice import LAYOUT_GAIN, add_requests, choose_basic_layout, holds_layout
from pxd.planning.model import parse_device_id
from pxd.planning.problem import Bools, Problem
from pxd.planning.result import ReplanInputs
from pxd.planning.speed import Floats, floats
from pxd.planning.workload import TimedPipeline, WorkloadTimer, as_placement
from pxd.scheduler.cache_sizes import HOUSEHOLD_REQUESTS

FETCH_PRICE = 0.25
"""For fetching the whole model. It is paid once, but a slow placement in every conversation."""
LOAD_PRICE = 0.025
"""For loading the whole model. An SSD is ten times as fast as gigabit Ethernet. A stage that
changes by one layer is loaded again whole."""
URGENCY = 4
"""Multiplies both in the repair of a model's last pipeline, since interrupted requests wait.
Fetching the whole model then costs as much as running at half the speed."""
FIRST_LOAD = 0.1
"""Multiplies both in a first load. Where a model was pulled is chance, and its placement lasts. Any
load of an unloaded model is a first one, unless the disks hold an earlier split."""
REPLACE_PRICE = 0.05
"""For replacing a pipeline that works. Its KV cache is lost, so a near tie must keep it."""
CROWD_WEIGHT = 0.1
"""A crowd's weight beside one agent. Subagents and guests come unannounced, but seldom."""
PARALLEL_CROWD_WEIGHT = 0.5
"""The same if `--parallel` announces a crowd. One user alone still counts as much."""


def _has_been_split(disks: Iterable[Bools]) -> bool:
    """Whether a disk has the layers of a stage. A part on the only disk is an unfinished pull."""
    copies = [is_stored for is_stored in disks if is_stored.any()]
    return len(copies) > 1 and not np.all(copies)


class MovePrices:
    """The price of each possible stage, given what its node has stored and loaded."""

    def __init__(self, problem: Problem, replan_inputs: ReplanInputs, *, is_urgent: bool) -> None:
        self._problem = problem
        model = problem.model
        loaded = [*chain(*replan_inputs.previous), *map(astuple, replan_inputs.spares)]
        self.loaded_ranges = defaultdict[str, set[tuple[int, int]]](set)
        """The layer ranges of each node in the previous plan, as a stage or as a spare."""
        for node_id, start, end in loaded:
            self.loaded_ranges[node_id].add((start, end))
        self.loaded_on = [self.loaded_ranges.get(node_id, ()) for node_id in problem.node_ids]
        is_stored = defaultdict[str, Bools](lambda: np.zeros(model.layers, bool))
        for node_id, start, end in (*loaded, *map(astuple, replan_inputs.stored)):
            machine, _ = parse_device_id(node_id)
            is_stored[machine][start:end] = True
        self.is_stored = [is_stored[problem.offers[node_id].node] for node_id in problem.node_ids]
        """Whether a layer is on the disk of a node's machine, (node, layer)."""
        layer_bytes = floats(model.layer_bytes)
        layer_bytes[0] += model.embedding_bytes + model.lazy_bytes
        layer_bytes[-1] += model.lm_head_bytes
        factor = 1.0
        if is_urgent:
            factor = URGENCY
        elif not loaded and not _has_been_split(is_stored.values()):
            factor = FIRST_LOAD
        self._shares = layer_bytes / max(1, layer_bytes.sum()) * factor

    def stage_table(self, node: int) -> Floats:
        """Return the price of every stage on a node, (from cut, to cut)."""
        problem = self._problem
        sums = np.cumsum([0, *self._layer_prices(node)])[list(problem.cuts)]
        prices = floats(sums - sums[:, None])
        for start, end in self.loaded_on[node]:
            if start in problem.cut_index and end in problem.cut_index:
                prices[problem.cut_index[start], problem.cut_index[end]] = 0
        return prices

    def of_pipeline(self, pipeline: TimedPipeline) -> float:
        stages = zip(pipeline.order, (0, *pipeline.ends), pipeline.ends, strict=False)
        return sum(float(self.stage_table(node)[start, end]) for node, start, end in stages)

    def lower_bound(self, nodes: Sequence[int]) -> float:
        """Return the price if each layer went to the one of `nodes` where it is cheapest."""
        prices = np.min([self._layer_prices(node) for node in nodes], axis=0)
        for start, end in chain.from_iterable(self.loaded_on[node] for node in nodes):
            prices[start:end] = 0
        return float(prices.sum())

    def _layer_prices(self, node: int) -> Floats:
        return floats(self._shares * (LOAD_PRICE + np.where(self.is_stored[node], 0, FETCH_PRICE)))


class Scorer:
    """Scores the pipelines that could stand in for `ideal`."""

    def __init__(self, problem: Problem, ideal: TimedPipeline, prices: MovePrices) -> None:
        self._ideal = ideal
        self._prices = prices
        self._layout = choose_basic_layout(problem, as_placement(problem, ideal))
        self.laid_out = problem.with_layout(self._layout)
        """The problem in which stages have room for the ideal pipeline's layout."""
        self._timer = WorkloadTimer(self.laid_out, self._layout.batch)
        self._ideal_s = self._timer.workload_seconds(ideal.order, ideal.ends)
        self._ideal_throughput = self._throughput(ideal)
        expects_crowd = problem.inputs.settings.min_requests > HOUSEHOLD_REQUESTS
        self._crowd_weight = PARALLEL_CROWD_WEIGHT if expects_crowd else CROWD_WEIGHT

    def score(self, pipeline: TimedPipeline) -> float:
        """Return the pipeline's score. Its time counts as longer for a loss of a crowd's
        throughput, for each stage beyond the ideal's, and without room for the ideal's layout."""
        slowdown = self._timer.workload_seconds(pipeline.order, pipeline.ends) / self._ideal_s
        # Only a crowd's loss counts. Its estimate omits that decodes wait behind prompts, so it
        # would trade balanced stages for a gain that may not exist.
        crowd_slowdown = self._ideal_throughput / self._throughput(pipeline)
        time = math.pow(slowdown, 1 - self._crowd_weight)
        time *= math.pow(max(1, crowd_slowdown), self._crowd_weight)
        num_extra_stages = max(0, len(pipeline.order) - len(self._ideal.order))
        time *= MACHINE_GAIN**num_extra_stages
        if not holds_layout(self.laid_out, as_placement(self.laid_out, pipeline), self._layout):
            time = max(1, time) * LAYOUT_GAIN
        # Rounding errors must not decide between equal pipelines.
        return round(time + self._prices.of_pipeline(pipeline), 9)

    def _throughput(self, pipeline: TimedPipeline) -> float:
        """Return a crowd's tokens/s, with the requests that the leftover memory holds."""
        layout = add_requests(self.laid_out, as_placement(self.laid_out, pipeline), self._layout)
        return crowd_tokens_per_s(self.laid_out.with_layout(layout), [pipeline])
