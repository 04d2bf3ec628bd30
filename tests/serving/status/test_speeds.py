"""The speeds of a pipeline, as the status collects them from the records."""

from msgspec.structs import replace
from trio.testing import MockClock

from pxd.serving.status.speeds import collect_pipeline_speeds
from tests.control.leader import Leader, Models, description


async def test_a_stage_that_is_slower_than_usual_is_the_bottleneck(clock: MockClock) -> None:
    leader = Leader(Models(description), a=8, b=8)
    await leader.run_for(60)
    leader.obey()
    members = leader.cluster.members
    for slow, bottleneck in ((0.0, "a"), (10.0, "b")):
        for name, changes in (("a", {"decode_s": 0.02}), ("b", {"decode_s": 0.01, "slow": slow})):
            [report] = members[name].record.stages
            leader.record(name, stages=(replace(report, token_s=0.03, **changes),))
        [metrics] = collect_pipeline_speeds(leader.model(), members)
        assert metrics.measured.bottleneck == bottleneck
