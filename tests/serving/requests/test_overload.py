"""More requests than fit: none is lost, none hangs, and what is held is bounded."""

import json
from collections import Counter

import httpx
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.pipeline import request_table
from pxd.pipeline.quota import Quota
from pxd.pipeline.request_table import MIN_QUOTA_TOKENS
from pxd.serving.requests import dispatch
from pxd.serving.requests.generation import Generation, GenerationFailed, Overloaded, Sampling
from tests.serving.harness import ServingCluster
from tests.serving.prompts import ask, expected, prompt
from tests.serving.requests.http_client import http_client

pytestmark = pytest.mark.slow

REQUESTS, ROOM = 2_500, 2_000


def text_of(events: str) -> str:
    *chunks, done = events.removesuffix("\n\n").split("\n\n")
    assert done == "data: [DONE]"
    choices = [json.loads(chunk.removeprefix("data: "))["choices"][0] for chunk in chunks]
    assert choices[-1]["finish_reason"] in ("stop", "length")
    return "".join(choice["delta"].get("content", "") for choice in choices)


async def test_request_burst_is_served_up_to_quota_and_the_rest_get_429(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From the JSON body to the last event. One node may fill half of what a head can hold."""
    monkeypatch.setattr(request_table, "TOKEN_QUOTA", ROOM * MIN_QUOTA_TOKENS)
    monkeypatch.setattr("pxd.api.access.callers.scale_connection_limit", lambda _: 1 << 16)
    async with ServingCluster("a", "b").running() as cluster:
        await cluster.ready(cluster.publish("b"))
        node, head = cluster.nodes["a"], cluster.nodes["b"]
        head.gate = trio.Event()
        statuses: Counter[int] = Counter()

        async def one(http: httpx.AsyncClient, number: int) -> None:
            body = {
                "messages": [{"role": "user", "content": f"q{number}"}],
                "temperature": 0,
                "max_tokens": 2,
                "stream": True,
            }
            response = await http.post("/v1/chat/completions", json=body)
            statuses[response.status_code] += 1
            if response.status_code == 200:
                assert text_of(response.text) == expected(f"q{number}", 2, 1)
                return
            assert response.status_code == 429
            assert int(response.headers["retry-after"]) > 0
            assert response.json()["error"]["code"] == "overloaded"

        async with http_client(node) as http, trio.open_nursery() as nursery:
            for number in range(REQUESTS):
                nursery.start_soon(one, http, number)
            await cluster.until(lambda: statuses[429] + head.running + head.waiting == REQUESTS)
            assert head.running + head.waiting == ROOM // 2
            assert len(node.ingress.dispatch.attempts) == ROOM // 2
            head.gate.set()
        assert statuses == {200: ROOM // 2, 429: REQUESTS - ROOM // 2}
        assert head.running + head.waiting == 0
        assert not len(node.ingress.dispatch.attempts)


async def test_high_priority_flood_from_one_ingress_does_not_starve_another(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither by the number of its requests nor by calling them urgent."""
    monkeypatch.setattr(request_table, "TOKEN_QUOTA", 2000 * MIN_QUOTA_TOKENS)
    async with ServingCluster("a", "b", "c").running() as cluster:
        await cluster.ready(cluster.publish("b"))
        head = cluster.nodes["b"]
        head.gate = trio.Event()
        refused = 0

        async def flood(number: int) -> None:
            nonlocal refused
            try:
                await ask(cluster.nodes["a"], f"flood {number}", 20, priority=-10)
            except Overloaded:
                refused += 1

        async def single() -> None:
            text, _ = await ask(cluster.nodes["c"], "single", 20, priority=10)
            assert text == expected("single", 20, 1)
            assert head.waiting > 500
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for number in range(1050):
                nursery.start_soon(flood, number)
            await cluster.until(lambda: refused == 50)
            nursery.start_soon(single)
            await cluster.until(lambda: head.waiting + head.running > 1000)
            head.gate.set()
            await trio.sleep_forever()
        assert nursery.cancel_scope.cancelled_caught


async def test_total_prompt_tokens_over_quota_raise_overloaded(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_table, "TOKEN_QUOTA", 1000)
    monkeypatch.setattr(request_table, "MIN_QUOTA_TOKENS", 1)
    async with ServingCluster("a").running() as cluster:
        await cluster.ready(cluster.publish("a"))
        node = cluster.nodes["a"]
        node.gate = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, node, "x" * 400)
            await cluster.until(lambda: node.running == 1)
            with pytest.raises(Overloaded, match="too many"):
                await ask(node, "y" * 400)
            nursery.start_soon(ask, node, "z" * 50)
            await cluster.until(lambda: node.running + node.waiting == 2)
            node.gate.set()
        assert (await ask(node, "y" * 400))[0] == expected("y" * 400, 20, 1)


async def test_overloaded_is_raised_only_when_all_pipelines_are_full(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_table, "TOKEN_QUOTA", 4 * request_table.MIN_QUOTA_TOKENS)
    async with ServingCluster("a", "b", "c").running() as cluster:
        plans = [cluster.make_plan(name).models[0].pipelines[0] for name in ("a", "b")]
        plan = cluster.make_plan("a")
        model = plan.models[0]
        plan = replace(plan, models=(replace(model, pipelines=tuple(plans)),))
        for node in cluster.nodes.values():
            node.take(plan)
        await cluster.ready(plan)
        for node in cluster.nodes.values():
            node.gate = trio.Event()
        node = cluster.nodes["c"]
        async with trio.open_nursery() as nursery:
            for number in range(4):
                nursery.start_soon(ask, node, f"{number}")
            await cluster.until(lambda: [cluster.nodes[name].running for name in "ab"] == [2, 2])
            with pytest.raises(Overloaded):
                await ask(node, "one too many")
            for other in cluster.nodes.values():
                other.gate.set()


@given(
    st.integers(2, 1000),
    st.lists(st.tuples(st.sampled_from("abc"), st.integers(1, 400), st.booleans()), max_size=60),
)
def test_quota_is_never_exceeded_and_caps_each_holder_at_half(
    limit: int, events: list[tuple[str, int, bool]]
) -> None:
    quota = Quota(limit)
    held: dict[str, list[int]] = {"a": [], "b": [], "c": []}
    for holder, amount, back in events:
        if back and held[holder]:
            quota.release(holder, held[holder].pop())
            continue
        total = sum(map(sum, held.values()))
        fits = quota.acquire(holder, amount)
        assert fits == (sum(held[holder]) + amount <= limit - total - amount)
        if fits:
            held[holder].append(amount)
            assert sum(held[holder]) <= limit / 2


async def test_slow_reader_over_buffer_quota_fails_without_affecting_others(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatch, "MAX_BUFFERED_BYTES", 40_000)
    async with ServingCluster("a").running() as cluster:
        await cluster.ready(cluster.publish("a"))
        cluster.send_tokens_singly()
        node = cluster.nodes["a"]
        generation = Generation(max_tokens=400, sampling=Sampling(temperature=0), min_tokens=400)
        async with await node.ingress.generate("sums", prompt("slow"), generation) as slow:
            await cluster.until(lambda: slow._attempt.is_closed)
            assert (await ask(node, "quick", 100))[0] == expected("quick", 100, 1)
            with pytest.raises(GenerationFailed, match="reads the response too slowly"):
                async for _ in slow:
                    pass
        await cluster.until(lambda: node.running == 0)
        assert not len(node.ingress.dispatch.attempts)
        assert node.ingress.dispatch.buffer_quota._usage == {}


async def test_late_reader_within_buffer_quota_gets_full_output(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        await cluster.ready(cluster.publish("a"))
        node = cluster.nodes["a"]
        generation = Generation(max_tokens=100, sampling=Sampling(temperature=0))
        async with await node.ingress.generate("sums", prompt("late"), generation) as late:
            await cluster.until(lambda: node.running == 0)
            text = "".join([delta.text async for delta in late])
        assert text == expected("late", 100, 1)
        assert node.ingress.dispatch.buffer_quota._usage == {}
