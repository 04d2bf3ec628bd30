"""The head's speed test of a model that prefers latency."""

import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.serving.readiness import head_report
from pxd.serving.speed_test import SpeedTest
from pxd.wire import ModelOptions
from tests.serving.harness import ServingCluster


async def test_only_pipelines_for_latency_are_tested(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster, trio.open_nursery() as nursery:
        node = cluster.nodes["a"]
        nursery.start_soon(SpeedTest(node.view, node.plane).run)
        plan = cluster.publish("a")
        await cluster.ready(plan)
        [model] = plan.models

        def tested_s() -> float:
            report = head_report(model.pipelines[0], cluster.members)
            return report.tested_token_s if report else 0.0

        await trio.sleep(10)
        assert not tested_s()
        model = replace(model, options=ModelOptions(prefer="latency"))
        node.view.plan = replace(plan, models=(model,))
        node.view.changed.notify()
        await cluster.until(tested_s)
        node.view.plan = plan
        await cluster.until(lambda: not tested_s())
        nursery.cancel_scope.cancel()
