"""Each computed token of a prompt is counted once, however its request ends."""

import pytest
import trio

from pxd.serving.requests.generation import DeadlineExceeded, Generation
from pxd.serving.requests.prompt_use import PromptUse
from pxd.wire import Output
from tests.serving import harness
from tests.serving.harness import ServingCluster
from tests.serving.prompts import prompt

TEXT = "x" * 3000
PACE_S = 0.002
"""For each token, so that the prompt takes six seconds."""


@pytest.fixture(autouse=True)
def long_context(monkeypatch):
    monkeypatch.setattr(harness, "CONTEXT", 4096)


async def run(node, *, patience_s=600, timeout=None, max_tokens=2):
    generation = Generation(max_tokens=max_tokens, timeout=timeout, ignore_eos=True)
    stream = await node.ingress.generate("sums", prompt(TEXT), generation)
    with trio.move_on_after(patience_s):
        try:
            async with stream:
                async for _ in stream:
                    pass
        except DeadlineExceeded:
            assert timeout
    return stream


def computed(stream):
    return stream.prompt_use.num_read - stream.prompt_use.num_cached


@pytest.mark.parametrize("ingress", ["a", "ingress"])
@pytest.mark.parametrize("limit", [{"patience_s": 0.3}, {"patience_s": 2.5}, {"timeout": 2}])
async def test_a_request_that_ends_in_its_prompt_pays_for_the_time_it_took(ingress, limit, clock):
    cluster = ServingCluster("a", "ingress")
    cluster.nodes["a"].pace = PACE_S
    async with cluster.running():
        await cluster.ready(cluster.publish("a"))
        stream = await run(cluster.nodes[ingress], **limit)
        [seconds] = limit.values()
        assert seconds / PACE_S <= computed(stream) < stream.prompt_tokens


@pytest.mark.slow
@pytest.mark.parametrize("fails_after_s", [1.5, 6.4], ids=["in-the-prompt", "in-the-output"])
async def test_a_failover_charges_nothing_twice(fails_after_s, clock):
    cluster = ServingCluster("a", "b", "ingress")
    for name in "ab":
        cluster.nodes[name].pace = PACE_S
    async with cluster.running():
        await cluster.ready(cluster.publish("a"))
        ingress = cluster.nodes["ingress"]

        async def fail_over():
            await trio.sleep(fails_after_s)
            await cluster.kill("a")
            cluster.publish("b")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail_over)
            stream = await run(ingress, max_tokens=500)
        assert stream.recoveries
        assert computed(stream) == stream.prompt_tokens


@pytest.mark.parametrize("cached_again", [0, 50, 70], ids=["lost", "the-same", "its-own-work"])
def test_the_first_attempt_says_what_was_cached(cached_again):
    use = PromptUse()
    reports = [
        Output(attempt_id="1", index=0),  # It is queued.
        Output(attempt_id="1", index=0, computed=(50, 70)),
        Output(attempt_id="2", index=0, computed=(cached_again, cached_again + 10)),
        Output(attempt_id="2", index=0, tokens=(7,), num_cached_tokens=cached_again),
    ]
    for report in reports:
        use.record(report, num_tokens=100, output_start=100)
    assert use == PromptUse(num_cached=50, num_read=100)
