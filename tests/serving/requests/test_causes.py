"""An error says whether waiting can help, which decides what a batch job does."""

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock, wait_all_tasks_blocked

from pxd.chat.tokenization.tokenizer_process import TokenizerStopped
from pxd.cluster.plans import Cause, PreferredPlacement
from pxd.cluster.records import Quarantine
from pxd.models.errors import ModelError
from pxd.serving.requests.generation import Generation, Message, RequestError
from pxd.serving.requests.inputs.encode_prompt import translate_tokenizer_errors
from tests.control.leader import CRASH
from tests.serving.harness import ServingCluster
from tests.serving.prompts import ask


def prefer(model, machine):
    return PreferredPlacement(
        placement=(),
        host_layers=0,
        machines={machine: machine},
        context=256,
        workload_s=1.0,
        revision="",
        options=model.options,
    )


@pytest.mark.parametrize(("length", "cause"), [(100, "temporary"), (300, "request")])
async def test_a_prompt_waits_only_if_it_fitted_with_the_absent_machine(
    length: int, cause: str, clock: MockClock
) -> None:
    cluster = ServingCluster("a", "b", "ingress")
    cluster.nodes["a"].kv_tokens = 64
    async with cluster.running():
        plan = cluster.make_plan("a")
        [model] = plan.models
        plan = replace(plan, preferred={model.name: prefer(model, "b")})
        for node in cluster.nodes.values():
            node.take(plan)
        await cluster.ready(plan)
        await cluster.kill("b")
        await wait_all_tasks_blocked()
        with pytest.raises(RequestError) as refusal:
            await ask(cluster.nodes["ingress"], "x" * length)
        assert refusal.value.cause == cause


@pytest.mark.slow
@pytest.mark.parametrize("is_given_up", [False, True], ids=["degraded", "after-an-hour"])
async def test_a_chat_is_not_truncated_for_an_absent_machine(is_given_up, clock):
    cluster = ServingCluster("a", "b", "ingress")
    cluster.nodes["a"].kv_tokens = 64
    async with cluster.running():
        plan = cluster.make_plan("a")
        [model] = plan.models
        preferred = prefer(model, "b")
        if is_given_up:
            preferred = replace(prefer(model, "a"), context=64, lost=preferred)
        plan = replace(plan, preferred={model.name: preferred})
        for node in cluster.nodes.values():
            node.take(plan)
        await cluster.ready(plan)
        await cluster.kill("b")
        ingress = cluster.nodes["ingress"].ingress
        chat = (Message("user", "x" * 100), Message("assistant", "y"), Message("user", "z"))
        with pytest.raises(RequestError) as refusal:
            await ingress.generate("sums", chat, Generation(max_tokens=2, drops_oldest=True))
        assert refusal.value.cause == "temporary"
        assert (await ask(cluster.nodes["ingress"], "z", 2))[1] == "length"


@pytest.mark.parametrize(("has_new_settings", "cause"), [(False, "temporary"), (True, "permanent")])
async def test_a_model_that_no_longer_fits_is_waited_for_unless_its_owner_has_caused_that(
    has_new_settings, cause, clock
):
    cluster = ServingCluster("a", "ingress")
    async with cluster.running():
        plan = cluster.make_plan("a")
        [model] = plan.models
        preferred = prefer(model, "a")
        plan = replace(
            plan,
            models=(
                replace(
                    model,
                    pipelines=(),
                    state="waiting",
                    cause=Cause("no-memory", detail="too little memory"),
                ),
            ),
            preferred={model.name: preferred.void() if has_new_settings else preferred},
        )
        for node in cluster.nodes.values():
            node.take(plan)
        with pytest.raises(RequestError, match="memory") as refusal:
            await ask(cluster.nodes["ingress"], "x")
        assert refusal.value.cause == cause


@pytest.mark.parametrize(
    ("error", "cause"), [(TokenizerStopped("it was killed"), "unknown"), (ModelError(), "request")]
)
def test_a_stopped_tokenizer_is_not_blamed_on_the_request(error, cause):
    with pytest.raises(RequestError) as refusal, translate_tokenizer_errors("messages", 8):
        raise error
    assert refusal.value.cause == cause


@pytest.mark.parametrize(
    ("exclusion", "cause"),
    [
        ({"drain": "forced"}, Cause("drained", excluded=("a",))),
        ({"quarantined": (Quarantine("sums", CRASH),)}, Cause("engine-failed", failures=(CRASH,))),
    ],
    ids=["drain", "quarantine"],
)
async def test_a_request_right_after_a_resume_waits_for_the_next_plan(exclusion, cause, clock):
    async with ServingCluster("a", "ingress").running() as cluster, trio.open_nursery() as nursery:
        ingress = cluster.nodes["ingress"]

        def tell(**changes):
            cluster.members["a"].record = replace(cluster.members["a"].record, **changes)
            ingress.ingress.loader.on_change()

        async def replan():
            await trio.sleep(2)
            cluster.publish("a")

        plan = cluster.make_plan("a")
        ingress.take(replace(plan, models=(replace(plan.models[0], pipelines=(), cause=cause),)))
        tell(**exclusion)
        with pytest.raises(RequestError, match="pxd resume"):
            await ask(ingress, "x", 2)
        tell(drain=None, quarantined=())
        nursery.start_soon(replan)
        assert (await ask(ingress, "x", 2))[1] == "length"
