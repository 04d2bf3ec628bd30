"""What a change of a model's options does to its plan."""

from trio.testing import MockClock

from pxd.cluster.plan_acceptance import find_plan_error
from pxd.model_options import ModelVariant
from pxd.stages.assignment import Assignment
from tests.control.leader import Leader, Models, description


async def asked(leader: Leader, **options: int) -> tuple[str, object]:
    """Plan with these options; return what identifies the pipeline and its stage."""
    leader.ask(**options)
    await leader.run_for(10)
    leader.obey()
    assert find_plan_error(leader.plan) == ""
    model = leader.model()
    [pipeline] = model.all_pipelines
    assert not model.spares
    return pipeline.id, Assignment(model, pipeline, pipeline.stages[0]).load_key


async def test_only_options_that_change_the_results_load_a_model_again(clock: MockClock) -> None:
    leader = Leader(Models(description), a=32)
    plain = await asked(leader)
    for context in (256, 512):
        assert await asked(leader, context=context) == plain
        assert leader.model().max_context == context
    others = [await asked(leader, kv_bits=8), await asked(leader, context=513)]
    others.append(await asked(leader, context=2048))
    assert leader.model().variant == ModelVariant(scaled_context=2048)
    assert leader.model().max_context == 2048
    assert [len({*each}) for each in zip(plain, *others, strict=True)] == [4, 4]
    assert await asked(leader) == plain
