"""Which draft model is chosen, and whether there is memory for it."""

from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from pxd.cluster.model_spec import Revision
from pxd.cluster.plans import DRAFT_PREFIX, Epoch, ModelPlan, PipelinePlan, Plan, StagePlan
from pxd.cluster.records import Device, HeldModel, ModelChoice
from pxd.executors.protocol import ModelDescription
from pxd.models.errors import ModelError
from pxd.planning.model import ModelCost
from pxd.serving.models.specs import DescribedModel
from pxd.serving.pipeline.choose_draft_model import DraftModelChooser
from tests.serving.views import Described, view

SIZES = {
    "large": 1_000_000, "medium": 400_000, "small": 100_000, "tiny": 50_000, "foreign": 90_000,
    "broken": 95_000,
}  # fmt: skip


class Models:
    """Models of two layers; `foreign` has another vocabulary, and `broken` none."""

    async def shares_vocabulary(self, name: str, draft: str) -> bool:
        await trio.lowlevel.checkpoint()
        if draft == "broken":
            raise ModelError("it has no vocabulary")
        return draft != "foreign"

    async def describe(self, name: str) -> DescribedModel:
        cost = await self.cost(name)
        description = ModelDescription(
            layers=2,
            hidden_size=8,
            context=100,
            layer_bytes=cost.layer_bytes,
            embedding_bytes=0,
            lm_head_bytes=0,
            tied=False,
            kv_bytes_per_token=cost.kv_bytes_per_token,
            splits=(1,),
            fingerprint=name,
        )
        return DescribedModel(Path(name), Revision(name), description, cost, None)

    async def cost(self, name: str) -> ModelCost:
        await trio.lowlevel.checkpoint()
        half = SIZES[name] // 2
        return ModelCost(
            layer_bytes=(half, half),
            embedding_bytes=0,
            lm_head_bytes=0,
            tied=False,
            kv_bytes_per_token=(10, 10),
            splits=(1,),
        )


class Stages:
    drafts: Any = None

    def reconcile_again(self) -> None:
        pass


@pytest.mark.parametrize(
    ("wish", "memory", "draft", "problem"),
    [
        ("off", 9_000_000, "", ""),
        ("tiny", 9_000_000, "tiny", ""),
        ("auto", 9_000_000, "small", ""),
        ("foreign", 9_000_000, "", "foreign has another vocabulary"),
        # 95 % of it are for models: 1,000,000 bytes for the served one, and the rest.
        ("small", 1_200_000, "small", ""),
        ("small", 1_100_000, "", "no memory is left for small, the draft model of large"),
    ],
)
async def test_a_draft_runs_where_people_want_one_and_memory_is_left(
    clock: MockClock, nursery: trio.Nursery, wish: str, memory: int, draft: str, problem: str
) -> None:
    records = Described("a")
    records.update(
        devices=(Device(offer=memory),),
        choice=ModelChoice(3, "a", ("large",), (), (), (("large", wish),)),
        models=tuple(HeldModel(name, layers=1, runs=((0, 1),)) for name in SIZES),
    )
    records.update(max_layers=1)  # which is for models that can be split
    cluster = view("a", gossip=records)
    line = PipelinePlan("line", (StagePlan("a", 0, 2, kv_bytes=1_000_000),))
    cluster.plan = plan = Plan(Epoch(1, "a", 1), (ModelPlan(name="large", pipelines=(line,)),))
    stages = Stages()
    drafts = DraftModelChooser(cluster, Models(), stages)  # type: ignore[arg-type]
    nursery.start_soon(drafts.run)
    await trio.sleep(1)
    found = [(model.name, pipeline.id) for model, pipeline in stages.drafts(plan)]
    assert found == ([(draft, DRAFT_PREFIX + "line")] if draft else [])
    assert not any(model.variant.vision for model, _ in stages.drafts(plan))
    assert problem in cluster.record.problem
    assert bool(problem) == bool(cluster.record.problem)
