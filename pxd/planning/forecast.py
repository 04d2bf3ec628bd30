"""Plans a model as a leader would if the cluster served nothing else."""

from typing import NamedTuple

from msgspec.structs import replace

from pxd.planning.context import MAX_RAM_CONTEXT, SYSTEM_RAM_DEVICES, max_context_without_offloading
from pxd.planning.replan import replan
from pxd.planning.result import ClusterPlan, PlanInputs, ReplanInputs
from pxd.planning.tensor_parallel.goal import GroupingChoice, TpConstraints
from pxd.planning.tensor_parallel.groups import devices_of
from pxd.planning.tensor_parallel.requested import choose_groups


class Forecast(NamedTuple):
    plan: ClusterPlan
    """Its context is what the model would list, with the memory that its pipeline has left over."""
    grouping: GroupingChoice


def forecast(inputs: PlanInputs, pipelines: int | None = 1) -> Forecast:
    """Plan a model with at most this many `pipelines`; None asks for all that fit."""
    choice = choose_groups(ReplanInputs(inputs=inputs, max_pipelines=pipelines), TpConstraints())
    plan = replan(choice.basis)
    if not plan.pipelines:
        return Forecast(plan, choice)
    placement = plan.pipelines[0].placement
    in_ram = {offer.id for offer in inputs.offers if offer.kind in SYSTEM_RAM_DEVICES}
    limit = inputs.settings.max_kv_tokens
    if inputs.model.gguf and in_ram & devices_of(placement):
        # llama.cpp allocates its whole context at once, so it gets a limited one in system RAM.
        limit = min(limit, MAX_RAM_CONTEXT)
    context = max_context_without_offloading(
        choice.basis.inputs, placement, max(limit, plan.context)
    )
    return Forecast(replace(plan, context=context), choice)
