"""An answer ends when the model, the client or the context ends it, and not before."""

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.executors.protocol import LoadSpec, StageInfo
from pxd.serving.requests.generation import ContextExceeded, Generation
from pxd.serving.requests.recovery import PIPELINE_WAIT_S
from pxd.serving.status.view import model_views
from tests.serving import harness
from tests.serving.harness import ArithmeticExecutor, ServingCluster
from tests.serving.requests.http_harness import serving
from tests.serving.test_serving import ask, expected, prompt

QUESTION = "hello"


@pytest.fixture(autouse=True)
def endless(monkeypatch: pytest.MonkeyPatch) -> None:
    """The arithmetic model never ends an answer."""
    monkeypatch.setattr(harness, "EOS", -1)
    monkeypatch.setattr(harness.FakeTokenizer, "eos", ())


def cluster_with(**kv_tokens: int) -> ServingCluster:
    cluster = ServingCluster(*kv_tokens, "ingress")
    for name, tokens in kv_tokens.items():
        cluster.nodes[name].kv_tokens = tokens
    return cluster


def whole(context: int) -> tuple[str, str]:
    return expected(QUESTION, context - len(QUESTION), 1), "length"


@pytest.mark.parametrize("max_tokens", [None, 32_000])
@pytest.mark.parametrize(("kv_tokens", "context"), [(150, 128), (4096, harness.CONTEXT)])
async def test_answers_prompts_and_lists_agree_on_the_context(
    kv_tokens: int, context: int, max_tokens: int | None, clock: MockClock
) -> None:
    async with cluster_with(a=kv_tokens).running() as cluster:
        node, plan = cluster.nodes["ingress"], cluster.publish("a")
        await cluster.ready(plan)
        assert [view.context for view in model_views(plan, cluster.members)] == [context]
        assert await ask(node, QUESTION, max_tokens) == whole(context)
        assert (await ask(node, "x" * (context - 1), max_tokens))[1] == "length"
        with pytest.raises(ContextExceeded, match=f"context length is {context} tokens"):
            await ask(node, "x" * context, max_tokens)


async def test_an_answer_that_fills_one_pipeline_moves_to_a_larger_one(clock: MockClock) -> None:
    async with cluster_with(a=64, b=256).running() as cluster:
        small, large = cluster.make_plan("a"), cluster.make_plan("b")
        pipelines = small.models[0].pipelines + large.models[0].pipelines
        plan = replace(large, models=(replace(large.models[0], pipelines=pipelines),))
        for node in cluster.nodes.values():
            node.take(plan)
        await cluster.ready(plan)
        assert await ask(cluster.nodes["ingress"], QUESTION, None) == whole(256)
        assert cluster.nodes["a"].executors[0].steps > 50, "it began on the small one"


class SlowToLoad(ArithmeticExecutor):
    async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
        await trio.sleep(3 * PIPELINE_WAIT_S)
        return await super().load(spec, progress)


@pytest.mark.parametrize("killed_after", [20, 200])
async def test_an_answer_goes_on_wherever_its_tokens_so_far_fit(
    killed_after: int, clock: MockClock
) -> None:
    """However long the other node loads. Tokens that no longer fit are not lost either."""
    async with cluster_with(a=4096, b=128).running() as cluster:
        await cluster.ready(cluster.publish("a"))
        cluster.nodes["a"].pace = 0.1
        cluster.nodes["b"].executor_type = SlowToLoad
        ingress, text, tokens = cluster.nodes["ingress"].ingress, "", 0
        async with await ingress.generate("sums", prompt(QUESTION), Generation()) as answer:
            async for delta in answer:
                text, tokens = text + delta.text, tokens + delta.tokens
                if tokens == killed_after and cluster.members["a"].state == "alive":
                    await cluster.kill("a")
                    cluster.publish("b")
        assert (text, delta.finish) == whole(max(128, len(QUESTION) + killed_after))


@pytest.mark.parametrize(
    ("path", "words"),
    [
        # From the lists by which LiteLLM, opencode and pi recognise a full context.
        ("/v1/chat/completions", "This model's maximum context length is 512 tokens"),
        ("/v1/responses", '"code":"context_length_exceeded"'),
        ("/v1/messages", "prompt is too long: 603 tokens > 511 maximum"),
        ("/api/chat", "prompt too long; exceeded max context length by 92 tokens"),
    ],
)
async def test_each_dialect_has_its_own_words_for_a_full_context(path: str, words: str) -> None:
    messages = [{"role": "user", "content": "7" * 600}]
    async with serving("abc") as client:
        response = await client.post(
            path, model="sums", max_tokens=8, messages=messages, input=messages
        )
    assert response.status_code == 400
    assert words in response.text


@pytest.mark.parametrize(
    ("max_tokens", "reason"), [(5, "max_tokens"), (32_000, "model_context_window_exceeded")]
)
async def test_anthropics_clients_learn_what_ended_an_answer(max_tokens: int, reason: str) -> None:
    messages = [{"role": "user", "content": "7" * 500}]
    async with serving("1" * 20) as client:
        response = await client.post(
            "/v1/messages", model="sums", max_tokens=max_tokens, messages=messages
        )
    assert response.json()["stop_reason"] == reason
