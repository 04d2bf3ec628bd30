"""Assigns unused nodes as standbys for the stages where they help most."""

from collections import Counter
from collections.abc import Sequence

from pxd.planning.auto.cutting import LoadedRanges, as_placement
from pxd.planning.auto.estimate import Cut
from pxd.planning.auto.problem import Problem
from pxd.planning.result import Spare


def stand_by(
    problem: Problem, cuts: Sequence[Cut], nodes: Sequence[str], held: LoadedRanges
) -> tuple[Spare, ...]:
    """One entry for each of `nodes`.

    A spare that holds a stage's range already makes the loss of that stage's node a matter of a
    moment. A node that holds one keeps it. Stages that nobody stands by for come first, then those
    of the pipeline with most tokens/s, and of these the one with most bytes, which takes longest to
    load.
    """
    stages = [
        (-cut.value, -problem.sizes.weights(start, end), start, end)
        for cut in cuts
        for _, start, end in as_placement(problem, cut)
    ]
    standing: Counter[int] = Counter()
    spares = []
    indices = problem.index_of
    for node in sorted(nodes, key=lambda node: (node not in held, indices.get(node, -1), node)):
        budget, own = problem.budgets.get(node), held.get(node, ())
        able = [
            index
            for index, (*_, start, end) in enumerate(stages)
            if budget is not None
            and not budget.is_fallback
            and problem.sizes.fits(budget, start, end)
        ]
        if not able or problem.model.encoder:
            spares.append(Spare(node, 0, 0))
            continue
        chosen = min(able, key=lambda i: (stages[i][2:] not in own, standing[i], stages[i][:3]))
        standing[chosen] += 1
        spares.append(Spare(node, *stages[chosen][2:]))
    return tuple(spares)
