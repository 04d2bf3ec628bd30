"""Describes the cluster as it usually is, for choices that last, such as a model's files."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from pxd.cluster.pipeline_status import Members
from pxd.cluster.records import FormerMember, NodeRecord
from pxd.control.hypothetical_nodes import make_former_node, without_other_programs
from pxd.control.inputs import schedulable_nodes
from pxd.planning.context import can_hold_model, with_exact_context
from pxd.planning.model import AGENT_CONTEXT
from pxd.planning.result import ClusterPlan, PlanInputs


class UsualCluster(NamedTuple):
    nodes: Sequence[NodeRecord] = ()
    """All machines, as if they were awake, in service and otherwise idle."""
    present: Sequence[NodeRecord] = ()
    """Those that take part in plans now, with what they offer now."""

    @property
    def absent_bytes(self) -> int:
        """The memory of the machines that are offline or drained."""
        present = {node.id for node in self.present}
        return sum(node.memory for node in self.nodes if node.id not in present)

    def describe_awaited(self, inputs: PlanInputs, plan: ClusterPlan) -> str:
        """Name the machines whose memory a plan for `nodes` lacks now; empty if the model fits."""
        devices = {node.id: node.devices for node in self.present}
        offers = tuple(
            replace(offer, memory=devices[offer.node][offer.device].offer)
            for offer in inputs.offers
            if offer.node in devices
        )
        used = {stage.node for pipeline in plan.pipelines for stage in pipeline.stages}
        used |= {offer.host for offer in inputs.offers if offer.id in used and offer.host}
        short = {offer.node for offer in inputs.offers if offer.id in used and offer not in offers}
        context = min(plan.context, AGENT_CONTEXT)
        if not short or can_hold_model(with_exact_context(replace(inputs, offers=offers), context)):
            return ""
        return ", ".join(self._describe(node) for node in self.nodes if node.id in short)

    def describe_absent(self) -> str:
        """Name the machines that are offline or drained; empty if there are none."""
        present = {node.id for node in self.present}
        return ", ".join(self._describe(node) for node in self.nodes if node.id not in present)

    def _describe(self, node: NodeRecord) -> str:
        if any(node.id == other.id for other in self.present):
            return f"{node.name} (in use by other programs)"
        return f"{node.name} ({'drained' if node.is_drained else 'offline'})"


def find_usual_cluster(members: Members, absent: Iterable[FormerMember] = ()) -> UsualCluster:
    """An `absent` machine counts until the owner has it forgotten."""
    records = {former.id: make_former_node(former) for former in absent if former.offered_bytes}
    records |= {peer: member.record for peer, member in members.items() if member.is_live}
    nodes = [
        replace(without_other_programs(record), slowdown=0.0, quarantined=())
        for _, record in sorted(records.items())
        if record.devices
    ]
    return UsualCluster(nodes, list(schedulable_nodes(members)))
