"""Finds the pipeline with the shortest session.

A set of machines counts only if it beats the plans of all its subsets by `MACHINE_GAIN`. That does
not depend on the machines outside the set, so another machine can never lengthen the session.
In a large cluster, only the most promising machines are tried.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, combinations, permutations
from typing import NamedTuple

import numpy as np

from pxd.planning.auto.estimate import Cut, score
from pxd.planning.auto.problem import Problem
from pxd.planning.session import SessionTimer
from pxd.planning.speed import Floats
from pxd.planning.strategies.farthest import farthest_placement

MACHINE_GAIN = 1.05
"""How many times faster a session must get for another machine to be used."""
MAX_EXACT_MACHINES = 6
"""Up to so many machines, every subset is tried."""
MAX_PERMUTED_MACHINES = 3
"""Up to so many machines, every order is tried."""
_TIE = 1 - 1e-9

Machine = tuple[int, ...]
"""The nodes of a problem that are on one machine, its CPU last."""


class _Pipeline(NamedTuple):
    seconds: float
    order: tuple[int, ...] = ()
    ends: tuple[int, ...] = ()


_NO_PIPELINE = _Pipeline(math.inf)


def machines_of(problem: Problem, nodes: Iterable[int]) -> list[Machine]:
    """Group nodes by their machines. A TP group belongs to the machine of its rank 0."""
    machines: dict[str, list[int]] = {}
    for node in sorted(nodes, key=lambda node: (node in problem.fallbacks, node)):
        machines.setdefault(problem.machine_of(node), []).append(node)
    return [tuple(devices) for devices in machines.values()]


class SessionSearch:
    """Searches among the nodes of one problem. Results are cached between searches."""

    def __init__(self, problem: Problem) -> None:
        self._problem = problem
        self._timer = SessionTimer(problem)
        self._plans: dict[tuple[tuple[Machine, ...], bool], _Pipeline] = {}
        self._tables: dict[int, tuple[Floats, Floats]] = {}

    def seconds(self, cut: Cut) -> float:
        """The time of the session on a pipeline."""
        return self._timer.seconds(cut.order, cut.ends)

    def fastest(self, nodes: Iterable[int], *, frugal: bool = False) -> Cut | None:
        """The best pipeline on some of `nodes`; None if they do not hold the model.

        Args:
            frugal: Use another machine only for its memory, and never for its speed.
        """
        machines = machines_of(self._problem, nodes)
        if len(machines) <= MAX_EXACT_MACHINES:
            best = self._plan(tuple(machines), frugal)
        else:
            best = min(self._plan(shortlist, frugal) for shortlist in self._shortlists(machines))
            if not best.order:
                best = self._tight_fit(machines)
        return score(self._problem, best.order, best.ends) if best.order else None

    def _plan(self, machines: tuple[Machine, ...], frugal: bool) -> _Pipeline:
        """The best pipeline on these machines or on a subset of them."""
        if (machines, frugal) in self._plans:
            return self._plans[machines, frugal]
        best = _NO_PIPELINE
        if self._may_hold(machines):
            if len(machines) <= MAX_EXACT_MACHINES:
                subsets = combinations(machines, len(machines) - 1)
                best = min(self._plan(subset, frugal) for subset in subsets)
            if not (frugal and best.order):
                best = min(best, self._on_all(machines, best.seconds / MACHINE_GAIN))
        self._plans[machines, frugal] = best
        return best

    def _on_all(self, machines: Sequence[Machine], limit: float) -> _Pipeline:
        """The best pipeline through all these machines, if it takes less than `limit` seconds.

        The CPUs beside their GPUs get layers only if the model does not fit otherwise.
        """
        fallbacks = self._problem.fallbacks
        gpus = [tuple(node for node in machine if node not in fallbacks) for machine in machines]
        if gpus != list(machines) and all(gpus) and self._fitting_order(gpus):
            machines = gpus
        best = _NO_PIPELINE
        for order in _orders(machines):
            best = min(best, self._cut(order, min(limit, best.seconds * _TIE)))
        if not best.order and limit == math.inf:
            return self._tight_fit(machines)
        return best

    def _tight_fit(self, machines: Sequence[Machine]) -> _Pipeline:
        """Find a pipeline where only few orders hold the model."""
        order = self._fitting_order(machines)
        return self._cut([(node,) for node in order], math.inf) if order else _NO_PIPELINE

    def _fitting_order(self, machines: Sequence[Machine]) -> list[int]:
        """Some nodes of these machines in an order that holds the model; empty if there is none."""
        problem = self._problem
        if not self._may_hold(machines):
            return []
        names = (problem.nodes[node] for node in chain(*machines))
        budgets = {name: problem.budgets[name] for name in names}
        reached, order = farthest_placement(problem.sizes, budgets)
        return [problem.index_of[name] for name in order] if reached == problem.model.layers else []

    def _cut(self, machines: Sequence[Machine], limit: float) -> _Pipeline:
        """The best stages for machines in this order, if they take less than `limit` seconds.

        The time is a sum over the stages, plus a multiple of the slowest stage's chunk. So this
        minimizes the sum again and again, each time under a lower bound on that chunk.
        """
        timer = self._timer
        nodes = list(chain(*machines))
        if len(nodes) == 1:
            return self._alone(nodes[0], limit)
        # Each stage is charged a hop within its machine, which the machine's first does not make.
        local_hops = [timer.hops(machine[:2])[0] for machine in machines]
        hops = sum(timer.hops([machine[0] for machine in machines])) - sum(local_hops)
        serial = [
            self._stage_tables(node)[0] + hop
            for machine, hop in zip(machines, local_hops, strict=True)
            for node in machine
        ]
        chunks = [self._stage_tables(node)[1] for node in nodes]
        overlapping = timer.num_chunks - 1
        min_chunk, _ = _shortest_path(chunks, np.maximum)

        best = _NO_PIPELINE
        # Even stages come first. They are often the best, and then rule out most others.
        bounds = [math.inf, min_chunk]
        while bounds and min_chunk < math.inf:
            bound = bounds.pop()
            allowed = [np.where(c <= bound, s, np.inf) for s, c in zip(serial, chunks, strict=True)]
            total, stages = _shortest_path(allowed, np.add)
            if total + hops + overlapping * min_chunk >= limit:
                continue
            order = tuple(nodes[index] for index, _, _ in stages)
            ends = tuple(end for _, _, end in stages)
            seconds = timer.seconds(order, ends)
            if seconds < limit:
                best = _Pipeline(seconds, order, ends)
                limit = seconds * _TIE
            slowest = max(chunks[index][start, end] for index, start, end in stages)
            if overlapping and slowest > min_chunk:
                bounds.append(min(slowest * _TIE, (limit - total - hops) / overlapping))
        return best

    def _alone(self, node: int, limit: float) -> _Pipeline:
        problem = self._problem
        if not problem.can_hold(problem.nodes[node], 0, problem.model.layers):
            return _NO_PIPELINE
        seconds = self._timer.seconds((node,), (problem.last,))
        return _Pipeline(seconds, (node,), (problem.last,)) if seconds < limit else _NO_PIPELINE

    def _stage_tables(self, node: int) -> tuple[Floats, Floats]:
        """The seconds of the serial steps and of one chunk, for every stage on a node."""
        kind = self._problem.kinds[node]
        if kind not in self._tables:
            table = self._problem.stage_table
            self._tables[kind] = table(self._timer.serial, kind), table(self._timer.chunk, kind)
        return self._tables[kind]

    def _may_hold(self, machines: Iterable[Machine]) -> bool:
        return sum(map(self._share, machines)) >= _TIE

    def _share(self, machine: Machine) -> float:
        """An upper bound on the share of the model's weights that a machine holds."""
        problem = self._problem
        budgets = (problem.budgets[problem.nodes[node]] for node in machine)
        memory = sum(budget.weights + budget.host for budget in budgets)
        return max(1, memory) / max(1, problem.model.total_bytes)

    def _shortlists(self, machines: list[Machine]) -> Iterator[tuple[Machine, ...]]:
        """The fastest machines, the largest, and the best neighbors of the first of each."""
        timer = self._timer
        whole = timer.serial.plus(timer.num_chunks - 1, timer.chunk).sums[:, -1]

        def seconds(machine: Machine) -> float:
            return float(whole[self._problem.kinds[machine[0]]])

        def neighbors(first: Machine) -> list[Machine]:
            def with_hops(machine: Machine) -> float:
                hop = timer.hops((first[0], machine[0]))[0]
                return seconds(machine) + hop / min(1.0, self._share(machine))

            return sorted(machines, key=with_hops)

        fastest = sorted(machines, key=seconds)
        largest = sorted(fastest, key=lambda machine: -min(1.0, self._share(machine)))
        for ranked in (fastest, largest, neighbors(fastest[0]), neighbors(largest[0])):
            count = max(MAX_EXACT_MACHINES, self._num_needed(ranked))
            yield tuple(sorted(ranked[:count]))

    def _num_needed(self, machines: Sequence[Machine]) -> int:
        """How many of the first machines hold the model, if each is filled in turn."""
        problem = self._problem
        reached = 0
        for count, machine in enumerate(machines, 1):
            for node in machine:
                if node not in problem.fallbacks:
                    reached = problem.sizes.reach(problem.budgets[problem.nodes[node]], reached)
            if reached == problem.last:
                return count
        return len(machines)


def _orders(machines: Sequence[Machine]) -> list[tuple[Machine, ...]]:
    """The orders to try. They matter most for which devices get the model's two ends."""
    if len(machines) <= MAX_PERMUTED_MACHINES:
        orders = list(permutations(machines))
    else:
        orders = [tuple(machines), (*machines[1:], machines[0])]
    backwards = [tuple(machine[::-1] for machine in reversed(order)) for order in orders]
    return list(dict.fromkeys(orders + backwards))


def _shortest_path(
    tables: Sequence[Floats], join: np.ufunc
) -> tuple[float, list[tuple[int, int, int]]]:
    """Cover the model with at most one stage from each table, (from cut, to cut), in order.

    Returns the least joined seconds, and the stages as (table, from cut, to cut).
    """
    reached = [np.full(len(tables[0]), np.inf)]
    reached[0][0] = 0.0
    for table in tables:
        reached.append(np.minimum(reached[-1], join(reached[-1][:, None], table).min(axis=0)))
    stages = []
    end = len(tables[0]) - 1
    for index in reversed(range(len(tables))):
        if reached[index + 1][end] < reached[index][end]:
            start = int(join(reached[index], tables[index][:, end]).argmin())
            stages.append((index, start, end))
            end = start
    return float(reached[-1][-1]), stages[::-1]
