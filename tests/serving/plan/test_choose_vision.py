"""When the leader plans a model with its vision encoder, and when without."""

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.plans import (
    ENCODER_NOT_HERE,
    NO_MEMORY_FOR_VISION,
    NOT_EXAMINED,
    TEXT_ONLY,
    VISION_OFF,
    Plan,
)
from pxd.cluster.records import HeldModel
from pxd.planning.context import AGENT_CONTEXT
from pxd.planning.model import VisionCost
from pxd.serving.plan.make_plan import Planner
from pxd.serving.plan.verify import mismatch, overcommitted
from pxd.serving.status.view import model_views
from tests.serving.plan.leader import GIB, Leader, Models, description


def seeing(models: Models | None = None) -> Models:
    """6 GiB of layers, and 2 GiB for the encoder. Stages get three quarters of a node."""
    models = models or Models(description)
    models.encoders["sums"] = VisionCost(GIB, GIB)
    return models


async def settle(leader: Leader) -> None:
    for _ in range(2):
        await leader.run_for(5)
        leader.obey()
    model = leader.model()
    assert mismatch(model) == ""
    assert model.basis is not None
    assert overcommitted(leader.plan, *model.basis.inputs.offers) == ""


def layers(leader: Leader) -> list[int]:
    return [stage.end - stage.start for stage in leader.model().pipelines[0].stages]


async def test_the_first_stage_has_fewer_layers_until_vision_is_switched_off(
    clock: MockClock,
) -> None:
    leader = Leader(seeing(), a=6, b=6)
    await settle(leader)
    before = leader.model()
    assert (layers(leader), before.why_no_images) == ([2, 4], "")
    leader.ask(vision="off")
    await settle(leader)
    assert (layers(leader), leader.model().why_no_images) == ([3, 3], VISION_OFF)
    assert leader.model().variant_id != before.variant_id
    [view] = model_views(leader.plan, leader.cluster.members)
    assert "vision" not in view.capabilities
    assert f"it takes no images: {VISION_OFF}".replace("NAME", "sums") in view.lacks


async def test_the_option_changes_nothing_for_a_text_model(clock: MockClock) -> None:
    leader = Leader(Models(description), a=12)
    await settle(leader)
    before = leader.model()
    leader.ask(vision="off")
    await settle(leader)
    assert (leader.model().pipelines, leader.model().why_no_images) == (before.pipelines, TEXT_ONLY)


async def test_a_model_that_fits_only_as_text_sees_once_a_machine_joins(clock: MockClock) -> None:
    models = seeing()
    leader = Leader(models, a=9)
    await settle(leader)
    assert (layers(leader), leader.model().why_no_images) == ([6], NO_MEMORY_FOR_VISION)
    plans, calls = len(leader.plans), models.calls
    # A new leader knows both costs from the plan.
    leader.planner = Planner(leader.hub.network("new"), leader.view, models, leader.sync)  # type: ignore[arg-type]
    await leader.run_for(100)
    assert len(leader.plans) == plans
    leader.add("b", 6)
    await settle(leader)
    assert (leader.model().why_no_images, models.calls) == ("", calls)
    [view] = model_views(leader.plan, leader.cluster.members)
    assert ("vision" in view.capabilities, view.vision_memory) == (True, 2 * GIB)


async def test_vision_that_is_asked_for_waits_for_memory(clock: MockClock) -> None:
    leader = Leader(seeing(), a=9)
    await settle(leader)
    text = leader.model().pipelines[0].id
    leader.ask(vision="on")
    await settle(leader)
    assert leader.model().state == "waiting"
    assert [line.id for line in leader.model().retiring] == [text]
    assert leader.model().why_no_images
    assert "it would fit with `--no-vision`" in leader.model().reason


@pytest.mark.parametrize(("gib", "why"), [(13, NO_MEMORY_FOR_VISION), (16, "")])
async def test_the_encoder_does_not_take_an_agents_context(
    clock: MockClock, gib: int, why: str
) -> None:
    # That context takes 3 GiB.
    long = replace(description(), context=2 * AGENT_CONTEXT, kv_bytes_per_token=(1 << 14,) * 6)
    leader = Leader(seeing(Models(lambda: long)), a=gib)
    await settle(leader)
    assert leader.model().why_no_images == why


@pytest.mark.parametrize(("gib", "why"), [(9, NO_MEMORY_FOR_VISION), (12, "")])
async def test_a_plan_of_the_last_release_is_examined_again(
    clock: MockClock, gib: int, why: str
) -> None:
    models = Models(description)
    leader = Leader(models, a=gib)
    await settle(leader)
    old = replace(leader.model(), why_no_images=NOT_EXAMINED)
    leader.view.plan = Plan(leader.plan.epoch, (old,))
    seeing(models)
    await settle(leader)
    assert (layers(leader), leader.model().why_no_images) == ([6], why)


async def test_a_download_without_the_encoder_serves_text_until_that_is_fetched(
    clock: MockClock,
) -> None:
    leader = Leader(seeing(), a=12)
    held = HeldModel("sums", "m", layers=6, runs=((0, 6),), lacks_vision=True)
    leader.record("a", models=(held,))
    await settle(leader)
    assert (layers(leader), leader.model().why_no_images) == ([6], ENCODER_NOT_HERE)
    leader.record("a", models=(replace(held, lacks_vision=False),))
    await settle(leader)
    assert leader.model().why_no_images == ""


async def test_two_pinned_models_come_before_an_encoder(clock: MockClock) -> None:
    leader = Leader(seeing(), a=18)
    leader.choose("sums", "other")
    await settle(leader)
    assert leader.states() == {"sums": "planned", "other": "planned"}
    assert leader.model().why_no_images == NO_MEMORY_FOR_VISION
