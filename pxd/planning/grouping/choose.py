"""Decides on the groups and the context of a plan; `replan.decide` does the rest."""

from pxd.planning.grouping.goal import GroupingChoice, GroupingGoal
from pxd.planning.grouping.latency import choose_fastest
from pxd.planning.grouping.requested import asks_for_groups, with_requested_groups
from pxd.planning.replan import with_kept_context
from pxd.planning.result import Basis


def choose_groups(basis: Basis, goal: GroupingGoal) -> GroupingChoice:
    """What `--tp` asks for comes before the planner's own choice."""
    if asks_for_groups(basis.inputs):
        return with_requested_groups(basis, goal)
    if goal.prefers_latency:
        return choose_fastest(basis, goal)
    return GroupingChoice(with_kept_context(basis))
