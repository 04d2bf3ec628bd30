"""Says whether a model fits with new settings, before they are saved."""

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from pxd.cluster.causes import Cause
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plan_memory import BytesByDevice
from pxd.cluster.plans import Plan
from pxd.cluster.records import FormerMember, NodeRecord
from pxd.control.hypothetical_nodes import make_former_node, without_other_programs
from pxd.control.inputs import (
    inputs_from_members,
    inputs_from_records,
    members_supporting,
    with_fixed_layers,
    with_memory_taken,
)
from pxd.models.errors import ModelError
from pxd.planning.capacity import StageSizes
from pxd.planning.context import MIN_CONTEXT, can_hold_model
from pxd.planning.model import ModelCost
from pxd.planning.result import PlanInputs
from pxd.planning.shortage import find_shortage, with_vision_saving
from pxd.serving.model_state.context_price import bytes_kept_by_pinned
from pxd.views.causes import explain_cause
from pxd.views.formats import format_list
from pxd.wire import ModelOptions


class SizedOptions(NamedTuple):
    options: ModelOptions
    spec: ModelSpec

    @property
    def cost(self) -> ModelCost:
        """The least that must be loaded."""
        with_vision = self.spec.cost_with_vision if self.options.vision == "on" else None
        return with_vision or self.spec.cost

    def count_bytes(self) -> int:
        """Return the memory that depends on the options."""
        sizes = StageSizes(self.cost, self.options.context or MIN_CONTEXT)
        return sizes.min_kv_bytes(0, self.cost.layers) + self.cost.vision_bytes


class SettingsFit(NamedTuple):
    """A model, and the cluster in which it has to fit."""

    name: str
    is_pinned: bool
    plan: Plan | None
    members: Members
    former_members: tuple[FormerMember, ...]

    def check(self, old: SizedOptions, new: SizedOptions) -> str:
        """Return a note if `new` is acceptable but does not fit now; empty if it does. Blocks.

        Raises `ModelError` if it needs more memory than `old`, and more than the machines have.
        """
        taken = bytes_kept_by_pinned(self.plan, self.name, for_pin=self.is_pinned)
        inputs = self._build_inputs(new, taken)
        if can_hold_model(inputs):
            return ""
        if awaited := self._find_awaited(new, taken):
            return f"With these settings, {self.name} can be loaded only once {awaited}."
        if not inputs.offers:
            return f"No machine can run {self.name} now, so pxd cannot tell whether this fits."
        shortage = with_vision_saving(find_shortage(inputs), inputs, new.spec.cost)
        cause = Cause("no-memory", shortage=shortage, detail=new.spec.why_unsplit)
        was_crowded = False
        if self.plan and can_hold_model(self._build_inputs(new, BytesByDevice())):
            pinned = {model.name for model in self.plan.models if not model.on_demand}
            cause = replace(cause, code="crowded", models=tuple(sorted(pinned - {self.name})))
            # The owner may be preparing a model that is to replace the pinned ones.
            was_crowded = not can_hold_model(self._build_inputs(old, taken))
        why = explain_cause(cause, self.name, self.members)
        if was_crowded or new.count_bytes() <= old.count_bytes():
            return f"{self.name} still does not fit: {why}"
        raise ModelError(why)

    def _build_inputs(self, sized: SizedOptions, taken: BytesByDevice) -> PlanInputs:
        members = members_supporting(sized.spec.support, self.members)
        inputs = inputs_from_members(self.name, sized.cost, members, sized.options.context)
        if self.is_pinned and not sized.cost.encoder:
            inputs = with_fixed_layers(inputs, members)
        return with_memory_taken(inputs, taken)

    def _find_awaited(self, sized: SizedOptions, taken: BytesByDevice) -> str:
        """Return a clause on what must come back for the model to fit; empty if nothing helps."""

        def fits_on(records: Iterable[NodeRecord]) -> bool:
            inputs = inputs_from_records(self.name, sized.cost, records, sized.options.context)
            return can_hold_model(with_memory_taken(inputs, taken))

        members = members_supporting(sized.spec.support, self.members).values()
        online = [member.record for member in members if member.is_live]
        present = [record for record in online if not record.drained]
        if fits_on(present):
            return ""  # Memory is not what it lacks.
        absent = [record for record in online if record.drained]
        for former in self.former_members:
            if former.state != "forgotten" and former.memory:
                member = self.members.get(former.id)
                absent.append(member.record if member else make_former_node(former))
        freed = "other programs have freed their memory"
        if fits_on(map(without_other_programs, present)):
            return freed
        if not absent:
            return ""
        names = format_list([record.name for record in absent])
        returned = f"{names} {'is' if len(absent) == 1 else 'are'} back"
        if fits_on(present + absent):
            return returned
        fits_with_both = fits_on(map(without_other_programs, present + absent))
        return f"{returned}, and {freed}" if fits_with_both else ""
