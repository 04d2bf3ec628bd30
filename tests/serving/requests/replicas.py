"""Sets up several pipelines of one model."""

from msgspec.structs import replace

from pxd.cluster.plans import Plan
from tests.serving.harness import ServingCluster


async def replicas(cluster: ServingCluster, *names: str) -> Plan:
    """A plan in which each of these nodes serves alone."""
    pipelines = tuple(cluster.make_plan(name).models[0].pipelines[0] for name in names)
    plan = cluster.make_plan(names[0])
    plan = replace(plan, models=(replace(plan.models[0], pipelines=pipelines),))
    for node in cluster.nodes.values():
        node.take(plan)
    await cluster.ready(plan)
    return plan
