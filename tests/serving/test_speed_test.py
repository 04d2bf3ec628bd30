"""The head's speed test of a model that prefers latency."""

import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.pipeline_status import head_report
from pxd.serving.speed_test import SpeedTest
from pxd.wire import ModelOptions, Preference
from tests.serving.harness import ServingCluster


async def test_only_pipelines_for_latency_are_tested_and_one_after_another(
    clock: MockClock,
) -> None:
    async with ServingCluster("a", "b").running() as cluster, trio.open_nursery() as nursery:
        plan, other = cluster.make_plan("a"), cluster.make_plan("b")
        lines = plan.models[0].pipelines + other.models[0].pipelines
        model = replace(plan.models[0], pipelines=lines)
        for node in cluster.nodes.values():
            node.take(replace(plan, models=(model,)))

        def tested() -> list[bool]:
            reports = (head_report(line, cluster.members) for line in model.pipelines)
            return [bool(report and report.tested_token_s) for report in reports]

        def prefer(preference: Preference) -> None:
            wanted = replace(model, options=ModelOptions(prefer=preference))
            for node in cluster.nodes.values():
                node.view.plan = replace(plan, models=(wanted,))
                node.view.changed.notify()

        first, second = (SpeedTest(node.view, node.plane) for node in cluster.nodes.values())
        prefer("latency")
        nursery.start_soon(second.run)
        await trio.sleep(30)
        assert tested() == [False, False]
        nursery.start_soon(first.run)
        await cluster.until(lambda: all(tested()))
        prefer("throughput")
        await cluster.until(lambda: not any(tested()))
        nursery.cancel_scope.cancel()
