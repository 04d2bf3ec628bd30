"""Plans again with one more machine, for `pxd plan --what-if`."""

from collections.abc import Callable, Sequence

import msgspec

from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.control.inputs import inputs_from_records
from pxd.planning.fastest import MACHINE_GAIN
from pxd.planning.machines import MachineSpec
from pxd.planning.model import AGENT_CONTEXT
from pxd.planning.result import ClusterPlan, PlanInputs
from pxd.views.formats import GIB

MAX_NODES = 64

Planner = Callable[[PlanInputs], ClusterPlan]


class WhatIfCandidate(msgspec.Struct, frozen=True):
    """The effect of one more machine."""

    machine: str
    fits: bool
    helps: bool
    """Whether it makes the model fit, adds to an agent's context, or shortens the session."""
    context: int
    workload_s: float | None = msgspec.field(name="session_s")
    missing_gib: float | None
    """How much memory is still missing if the model does not fit even then."""


class WhatIfResult(msgspec.Struct, frozen=True):
    candidates: list[WhatIfCandidate]
    """Best first."""
    skipped: str | None = None
    """Why there are no candidates."""


def evaluate_extra_machines(
    inputs: PlanInputs, plan: ClusterPlan, planner: Planner, wanted: Sequence[MachineSpec]
) -> WhatIfResult:
    """Plan again with each machine of `wanted` in turn. It has no measured links."""
    if len({offer.node for offer in inputs.offers}) > MAX_NODES:
        return WhatIfResult([], f"only computed for up to {MAX_NODES} machines")
    candidates = []
    for machine in wanted:
        new_plan = planner(_add_machine(inputs, machine))
        shortage = new_plan.shortage
        candidates.append(
            WhatIfCandidate(
                machine=machine.name,
                fits=shortage is None,
                helps=_is_improvement(plan, new_plan),
                context=new_plan.context,
                workload_s=new_plan.fastest.workload_s if new_plan.fastest else None,
                missing_gib=None if shortage is None else shortage.missing_bytes / GIB,
            )
        )
    return WhatIfResult(sorted(candidates, key=_sort_key))


def adds_context(before: int, after: int) -> bool:
    """Whether a plan with a context of `after` has more of what an agent needs."""
    return before < min(after, AGENT_CONTEXT)


def _is_improvement(old_plan: ClusterPlan, new_plan: ClusterPlan) -> bool:
    if old_plan.fastest is None or new_plan.fastest is None:
        return new_plan.fastest is not None
    is_faster = new_plan.fastest.workload_s * MACHINE_GAIN < old_plan.fastest.workload_s
    return is_faster or adds_context(old_plan.context, new_plan.context)


def _sort_key(candidate: WhatIfCandidate) -> tuple[float, int, float, str]:
    context = min(candidate.context, AGENT_CONTEXT)
    return candidate.missing_gib or 0, -context, candidate.workload_s or 0, candidate.machine


def _add_machine(inputs: PlanInputs, machine: MachineSpec) -> PlanInputs:
    new_id = _make_unique_id(inputs, machine.name)
    if inputs.settings.has_ratios:
        offers = [machine.offer(new_id)]
    else:
        record = make_hypothetical_node(new_id, machine)
        offers = list(inputs_from_records("", inputs.model, [record]).offers)
    return msgspec.structs.replace(inputs, offers=(*inputs.offers, *offers))


def _make_unique_id(inputs: PlanInputs, base: str) -> str:
    taken = {offer.id for offer in inputs.offers}
    name = f"{base}+1"
    while name in taken:
        name += "'"
    return name
