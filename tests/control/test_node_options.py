"""The leader's plans with endpoints and fixed layers."""

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.admin.status.view import _explain_exclusion_by_fixed_layers, model_views, with_speeds
from pxd.api_types.status import ModelView
from pxd.cluster.records import Device, ModelDemand
from pxd.views.causes import explain_cause
from tests.control.leader import GIB, Leader, Models, description


async def test_only_pinned_models_get_fixed_layers(clock: MockClock) -> None:
    leader = Leader(Models(description), a=40, b=40, c=40)
    leader.record("a", fixed_layers=(4, 0))
    leader.record("b", fixed_layers=(0, 4))
    await leader.run_for(5)
    assert [line.placement for line in leader.model().pipelines] == [(("b", 0, 4), ("a", 4, 6))]
    [why] = _explain_exclusion_by_fixed_layers(leader.plan, "c")
    assert why.startswith("it holds none of sums: only machines whose `--layers`")

    leader.record("b", drain="forced")
    leader.record("a", demands=(ModelDemand("other", 1, has_waiting=True),))
    await leader.run_for(5)
    assert leader.reason().startswith("b is drained")
    assert leader.model("other").pipelines[0].placement[0][1:] == (0, 6)


async def test_cluster_without_devices_reports_that_no_machine_has_memory(clock: MockClock) -> None:
    leader = Leader(Models(description), a=0)
    leader.record("a", devices=(), demands=(ModelDemand("other", 1, has_waiting=True),))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(leader.run_for, 20)
        await trio.sleep(5)
        assert "no machine has memory" in leader.reason()
        assert "no machine has memory" in explain_cause(leader.plan.pending["other"], "other", {})
        leader.record("a", devices=(Device(tflops=1.0, offer=40 << 30),))
        leader.changed.notify()
    assert leader.model().pipelines[0].placement == (("a", 0, 6),)


async def test_agent_context_price_reports_missing_memory_or_slowdown(clock: MockClock) -> None:
    model = replace(description(), context=1 << 17, kv_bytes_per_token=(1 << 14,) * 6)
    leader = Leader(Models(lambda: model), a=14)

    def views() -> list[ModelView]:
        members = leader.cluster.members
        return with_speeds(model_views(leader.plan, members), leader.view.idle_snapshot(), members)

    leader.device("a", Device(tflops=100.0, bandwidth=1000.0))
    await leader.run_for(5)
    [alone] = views()
    assert alone.agent_context_price.missing_bytes == pytest.approx(1.5 * GIB, rel=0.01)

    [device] = leader.cluster.members["a"].record.devices
    cpu = replace(device, tflops=10.0, bandwidth=250.0)
    leader.record("a", devices=(replace(device, kind="cuda", offer=int(10.5 * GIB)), cpu))
    await leader.run_for(5)
    [view] = views()
    assert view.context == alone.context
    assert view.agent_context_price.token_slowdown == pytest.approx(1.6, rel=0.25)
    assert "may make the model slower" in view.context_note


async def test_memory_error_names_the_machine_that_its_setting_limits(clock: MockClock) -> None:
    leader = Leader(Models(description), a=2, b=2)
    await leader.run_for(5)
    assert "Find a model that fits: `pxd search`" in leader.reason()
    leader.record("b", memory_setting_bytes=1 << 30)
    assert "Raise the memory limit on b:" in leader.reason()


async def test_gap_in_fixed_layers_is_named(clock: MockClock) -> None:
    leader = Leader(Models(description), a=40)
    leader.record("a", fixed_layers=(4, 0))
    await leader.run_for(5)
    assert "`--layers` leave out 1–4 of its 6 layers" in leader.reason()


async def test_a_standby_with_fixed_layers_gets_no_warning(clock: MockClock) -> None:
    leader = Leader(Models(description), a=40, b=40, c=40)
    leader.record("a", fixed_layers=(0, 4))
    leader.record("b", fixed_layers=(4, 0))
    leader.record("c", fixed_layers=(4, 0))
    await leader.run_for(5)
    [standby] = leader.model().standby
    assert standby.node not in leader.model().pipelines[0].nodes
    assert not _explain_exclusion_by_fixed_layers(leader.plan, standby.node)
