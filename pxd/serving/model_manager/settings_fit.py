"""Says whether a model fits with new settings, before they are saved."""

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from pxd.cluster.causes import NO_MEMORY_CODES, Cause
from pxd.cluster.membership.member_list import Member
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.pipeline_status import Members
from pxd.cluster.records import FormerMember, NodeRecord
from pxd.control.hypothetical_nodes import make_former_node, without_other_programs
from pxd.control.predict import predict
from pxd.control.snapshot import Snapshot
from pxd.models.errors import ModelError
from pxd.planning.capacity import StageSizes
from pxd.planning.context import MIN_CONTEXT
from pxd.planning.model import ModelCost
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
        sizes = StageSizes(self.cost, self.options.context or MIN_CONTEXT, self.options.parallel)
        return sizes.min_kv_bytes(0, self.cost.layers) + self.cost.vision_bytes


class SettingsFit(NamedTuple):
    """A model, and the cluster in which it has to fit."""

    name: str
    idle: Snapshot
    former_members: tuple[FormerMember, ...]

    def check(self, old: SizedOptions, new: SizedOptions) -> str:
        """Return a note if `new` is acceptable but does not fit now; empty if it does. Blocks.

        Raises `ModelError` if it cannot fit, while `old` fits or needs less memory.
        """
        members = self.idle.members
        if (cause := self._find_cause(new, members)) is None:
            return ""
        if awaited := self._find_awaited(new):
            return f"With these settings, {self.name} can be loaded only once {awaited}."
        if cause.code != "crowded" and not (cause.shortage and cause.shortage.nodes):
            return f"No machine can run {self.name} now, so pxd cannot tell whether this fits."
        # The owner may be preparing a model that is to replace the pinned ones.
        is_excused = cause.code == "crowded" or new.count_bytes() <= old.count_bytes()
        why = explain_cause(cause, self.name, members)
        if is_excused and self._find_cause(old, members):
            return f"{self.name} still does not fit: {why}"
        raise ModelError(why)

    def _find_cause(self, sized: SizedOptions, members: Members) -> Cause | None:
        """Return why the leader would refuse the model; None if it would load it, or only wait."""
        idle = replace(self.idle, members=members)
        cause = predict(idle, self.name, sized.spec, sized.options).cause
        return cause if cause and cause.code in (*NO_MEMORY_CODES, "unsupported") else None

    def _find_awaited(self, sized: SizedOptions) -> str:
        """Return a clause on what must come back for the model to fit; empty if nothing helps."""

        def fits_on(records: Iterable[NodeRecord]) -> bool:
            back = (replace(record, drained=False, leaving=False) for record in records)
            members = {record.id: Member(record, "alive", 0.0, 0) for record in back}
            return self._find_cause(sized, {**self.idle.members, **members}) is None

        online = [member.record for member in self.idle.members.values() if member.is_live]
        present = [record for record in online if not record.drained]
        absent = [record for record in online if record.drained]
        for former in self.former_members:
            if former.state != "forgotten" and former.memory:
                member = self.idle.members.get(former.id)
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
