"""One view of the cluster for all services of a node."""

from pxd.cluster.plans import Epoch, ModelPlan, PipelinePlan, Plan, StagePlan
from tests.serving.views import view


def plan(*placements: str) -> Plan:
    pipelines = tuple(
        PipelinePlan(
            placement, tuple(StagePlan(node, i, i + 1) for i, node in enumerate(placement))
        )
        for placement in placements
    )
    return Plan(Epoch(1, "a", 1), (ModelPlan(name="m", pipelines=pipelines),))


def test_pipeline_peers_are_nodes_sharing_a_pipeline_with_this_node() -> None:
    cluster = view("a")
    assert cluster.pipeline_peers == frozenset()
    cluster.plan = plan("abc", "de", "fa")
    assert cluster.pipeline_peers == {"b", "c", "f"}
    cluster.plan = plan("bcd")
    assert cluster.pipeline_peers == frozenset()


def test_report_problem_joins_messages_and_clears_them_per_source() -> None:
    cluster = view("a")
    cluster.report_problem("disk", "it is full")
    cluster.report_problem("audit", "the plan is odd")
    assert cluster.record.problem == "it is full; the plan is odd"
    cluster.report_problem("disk", "")
    assert cluster.record.problem == "the plan is odd"
