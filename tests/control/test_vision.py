"""When the leader plans a model with its vision encoder, and when without."""

from msgspec.structs import replace
from trio.testing import MockClock

from pxd.admin.status.view import model_views
from pxd.cluster.causes import Cause
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.control.moves import LASTING_S
from pxd.planning.model import VisionCost
from pxd.serving.leader.loop import Leader as LeaderLoop
from tests.control.leader import GIB, Leader, Models, description


def seeing(models: Models | None = None) -> Models:
    """6 GiB of layers, and 2 GiB for the encoder. Stages get three quarters of a node."""
    models = models or Models(description)
    models.encoders["sums"] = VisionCost(GIB, GIB)
    return models


async def settle(leader: Leader) -> None:
    for _ in range(2):
        await leader.run_for(5)
        leader.obey()


def layers(leader: Leader) -> list[int]:
    return [stage.end - stage.start for stage in leader.model().pipelines[0].stages]


async def test_encoder_shrinks_first_stage_and_vision_off_disables_images(
    clock: MockClock,
) -> None:
    leader = Leader(seeing(), a=6, b=6)
    await settle(leader)
    before = leader.model()
    assert (layers(leader), before.why_no_images) == ([2, 4], None)
    leader.ask(vision="off")
    await settle(leader)
    assert leader.model().why_no_images == Cause("vision-off")
    assert leader.model().variant_id != before.variant_id
    [view] = model_views(leader.plan, leader.cluster.members)
    assert "vision" not in view.capabilities
    assert "Allow images again: `pxd set sums --unset vision`" in view.lacks[0]


async def test_vision_off_does_not_replan_a_text_model(clock: MockClock) -> None:
    leader = Leader(Models(description), a=12)
    await settle(leader)
    before = leader.model()
    leader.ask(vision="off")
    await settle(leader)
    assert (leader.model().pipelines, leader.model().why_no_images) == (
        before.pipelines,
        Cause("text-model"),
    )


async def test_vision_dropped_for_memory_is_enabled_once_a_node_joins(clock: MockClock) -> None:
    models = seeing()
    leader = Leader(models, a=9)
    await settle(leader)
    assert (layers(leader), leader.model().why_no_images) == ([6], Cause("vision-no-memory"))
    plans, calls = len(leader.plans), models.calls
    # A new leader knows both costs from the plan.
    leader.planner = LeaderLoop(leader.hub.network("new"), leader.view, models, leader.sync)  # type: ignore[arg-type]
    await leader.run_for(100)
    assert len(leader.plans) == plans
    leader.add("b", 6)
    await leader.run_for(LASTING_S)
    await settle(leader)
    assert (leader.model().why_no_images, models.calls) == (None, calls)
    [view] = model_views(leader.plan, leader.cluster.members)
    assert ("vision" in view.capabilities, view.vision_memory) == (True, 2 * GIB)


async def test_an_encoder_that_never_fitted_is_loaded_once_memory_is_free(clock: MockClock) -> None:
    leader = Leader(seeing(), a=9)
    await settle(leader)
    [device] = leader.cluster.members["a"].record.devices
    leader.record("a", devices=(replace(device, offer=12 * GIB),))
    await leader.run_for(LASTING_S)
    await settle(leader)
    assert leader.model().why_no_images is None


async def test_vision_on_leaves_the_model_waiting_if_the_encoder_does_not_fit(
    clock: MockClock,
) -> None:
    leader = Leader(seeing(), a=9)
    await settle(leader)
    text = leader.model().pipelines[0].id
    leader.ask(vision="on")
    await settle(leader)
    assert leader.model().state == "waiting"
    assert [line.id for line in leader.model().retiring] == [text]
    assert leader.model().why_no_images
    assert "Turn off image support: `pxd set sums --no-vision`" in leader.reason()


async def test_a_download_without_the_encoder_serves_text_until_that_is_fetched(
    clock: MockClock,
) -> None:
    leader = Leader(seeing(), a=12)
    held = ModelOnDisk("sums", "m", num_layers=6, layer_ranges=((0, 6),), lacks_vision=True)
    leader.record("a", models=(held,))
    await settle(leader)
    assert (layers(leader), leader.model().why_no_images) == ([6], Cause("vision-not-fetched"))
    leader.record("a", models=(replace(held, lacks_vision=False),))
    await settle(leader)
    assert leader.model().why_no_images is None


async def test_vision_encoder_is_dropped_to_fit_a_second_pinned_model(clock: MockClock) -> None:
    leader = Leader(seeing(), a=18)
    leader.choose("sums", "other")
    await settle(leader)
    assert leader.states() == {"sums": "planned", "other": "planned"}
    assert leader.model().why_no_images == Cause("vision-no-memory")
