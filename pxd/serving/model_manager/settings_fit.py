"""Says whether a model fits with new settings, and what they cost, before they are saved."""

import shlex
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import asdict, replace

from pxd.cluster.causes import NO_MEMORY_CODES, Cause
from pxd.cluster.context_limits import context_limits
from pxd.cluster.membership.member_list import Member
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plans import ModelPlan, StagePlan
from pxd.cluster.records import FormerMember, NodeRecord
from pxd.control.hypothetical_nodes import make_former_node, without_other_programs
from pxd.control.predict import predict
from pxd.control.snapshot import Snapshot
from pxd.model_options import MAX_REPLICAS, ModelOptions
from pxd.models.errors import ModelError
from pxd.planning.capacity import StageSizes
from pxd.planning.context import MIN_CONTEXT
from pxd.planning.model import ModelCost
from pxd.serving.model_manager.failover import find_lacking_memory
from pxd.views.causes import explain_cause
from pxd.views.formats import format_list
from pxd.views.messages import with_lines

_FAILOVER_LOSSES = {
    "memory": "Failover ends: if {} fails, the other machines cannot hold the model",
    "context": "Failover loses context: if {} fails, the other machines can hold only less",
}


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


class _Summary(NamedTuple):
    """What a plan gives a model. Of several pipelines, the worst counts, except for the context."""

    context: int
    snapshots: int
    has_draft_model: bool
    layers_in_ram: int


def _summarize(model: ModelPlan, members: Members) -> _Summary:
    def count_in_ram(stage: StagePlan) -> int:
        is_on_cpu = members[stage.node].record.devices[stage.device].kind == "cpu"
        return stage.end - stage.start if is_on_cpu else stage.host_layers

    pipelines = [pipeline.stages for pipeline in model.pipelines]
    return _Summary(
        context=context_limits(model, members).advertised,
        snapshots=min(stage.layout.snapshots for stages in pipelines for stage in stages),
        has_draft_model=all(stages[-1].layout.draft_bytes for stages in pipelines),
        layers_in_ram=max(sum(map(count_in_ram, stages)) for stages in pipelines),
    )


def format_undo(name: str, old: ModelOptions, new: ModelOptions) -> str:
    """Return the command that leads back to `old`; empty if nothing has changed."""
    words = []
    for field, value in asdict(old).items():
        option = field.replace("_", "-")
        if value == getattr(new, field):
            continue
        if value == getattr(ModelOptions(), field):
            words.append(f"--unset {option}")
        elif field == "vision":
            words.append("--vision" if value == "on" else "--no-vision")
        elif (field, value) == ("replicas", MAX_REPLICAS):
            words.append("--replicas all")
        else:
            words.append(f"--{option} {value}")
    return f"pxd set {shlex.quote(name)} {' '.join(words)}" if words else ""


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

    def describe_costs(self, old: SizedOptions, new: SizedOptions) -> str:
        """Say what the model gives up for `new`, and how to undo that; empty if nothing. Blocks."""
        before = predict(self.idle, self.name, old.spec, old.options)
        after = predict(self.idle, self.name, new.spec, new.options)
        if not (before.pipelines and after.pipelines):
            return ""
        had = _summarize(before, self.idle.members)
        has = _summarize(after, self.idle.members)
        costs = []
        if has.snapshots < had.snapshots or (had.has_draft_model and not has.has_draft_model):
            costs.append("Speculative decoding loses memory for drafts, so responses get slower")
        if has.context < had.context and new.options.context == old.options.context:
            costs.append(f"The context shrinks from {had.context:,} to {has.context:,} tokens")
        if has.layers_in_ram > had.layers_in_ram:
            layers = f"{has.layers_in_ram} of {after.layers} layers"
            if len(after.pipelines) > 1:
                layers += " of a replica"
            costs.append(f"Weights of {layers} are in RAM, which is much slower than a GPU")
        if after.why_no_images and not before.why_no_images and new.options.vision != "off":
            costs.append("The model no longer accepts images")
        costs += self._describe_lost_failover(before, after)
        undo = format_undo(self.name, old.options, new.options)
        return with_lines("This change has a cost", *costs, f"Undo it: `{undo}`") if costs else ""

    def _describe_lost_failover(self, before: ModelPlan, after: ModelPlan) -> list[str]:
        """Name the machines whose loss the others could make up for so far, but no longer."""
        plan = self.idle.plan
        members = self.idle.members
        if after.on_demand:
            return []
        lacked = find_lacking_memory(before, plan, members)
        losses = []
        for lacking, consequence in _FAILOVER_LOSSES.items():
            names = sorted(
                members[node].record.name
                for node, lacks in find_lacking_memory(after, plan, members).items()
                if lacks == lacking and lacked.get(node) not in (lacking, "memory")
            )
            if names:
                losses.append(consequence.format(format_list(names, 8, conjunction="or")))
        has_backup = before.standby or len(before.pipelines) > 1
        if has_backup and after.options.replicas == 1 and before.options.replicas != 1:
            losses.append("Failover gets slow: no other machine keeps the model's layers ready")
        return losses

    def _find_cause(self, sized: SizedOptions, members: Members) -> Cause | None:
        """Return why the leader would refuse the model; None if it would load it, or only wait."""
        idle = replace(self.idle, members=members)
        cause = predict(idle, self.name, sized.spec, sized.options).cause
        refusals = (*NO_MEMORY_CODES, "drained", "gpu-lost", "unsupported")
        return cause if cause and cause.code in refusals else None

    def _find_awaited(self, sized: SizedOptions) -> str:
        """Return a clause on what must come back for the model to fit; empty if nothing helps."""

        def fits_on(records: Iterable[NodeRecord]) -> bool:
            back = (replace(record, drain=None, departure=None) for record in records)
            members = {record.id: Member(record, "alive", 0.0, 0) for record in back}
            return self._find_cause(sized, {**self.idle.members, **members}) is None

        online = [member.record for member in self.idle.members.values() if member.is_live]
        present = [record for record in online if not record.is_drained]
        absent = [record for record in online if record.is_drained]
        for former in self.former_members:
            if former.state != "forgotten" and former.offered_bytes:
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
