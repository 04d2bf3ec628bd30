"""What a node tells Prometheus and its log about real requests, in virtual time."""

import logging
import re
from functools import partial

import httpx
import pytest
import trio
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families
from trio.testing import MockClock

from pxd.api.app import create_app
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.scheduler.request_pool import RequestPool
from pxd.scheduler.requests import Sequence
from pxd.scheduler.speculation import Speculator
from pxd.scheduler.speculation_policy import SpeculationPolicy
from pxd.wire import Output
from tests.api.fakes import FakeDaemon

from .harness import ServingCluster, ServingNode
from .requests.http_harness import serving

PACE = 0.25
"""Seconds for each position."""

Samples = dict[tuple[str, str], float]
"""By name, and by what a label says beside the model's name."""


def http_client(node: ServingNode) -> httpx.AsyncClient:
    daemon = FakeDaemon()
    daemon.ingress, daemon.render_metrics = node.ingress, node.plane.metrics  # type: ignore[assignment]
    transport = httpx.ASGITransport(create_app(daemon))
    return httpx.AsyncClient(transport=transport, base_url="http://localhost", timeout=None)


async def ask(http: httpx.AsyncClient, text: str, tokens: int, **options: object) -> None:
    body = {"messages": [{"role": "user", "content": text}], "max_tokens": tokens, "user": "eve"}
    (await http.post("/v1/chat/completions", json=body | options)).raise_for_status()


async def scrape(node: ServingNode) -> Samples:
    """All that are not 0, without those that say when others began."""
    async with http_client(node) as http:
        response = await http.get("/metrics")
    assert response.headers["content-type"].startswith("text/plain; version=")
    found = {}
    for family in text_string_to_metric_families(response.text):
        if family.name == "pxd_http_responses":
            continue
        for sample in family.samples:
            labels = dict(sample.labels)
            assert labels.pop("model_name") == "sums"
            labels.pop("device", "")
            assert labels.keys() <= {"le", "finished_reason", "kind", "layers"}
            if sample.value and not sample.name.endswith(("_bucket", "_created")):
                found[sample.name, "".join(labels.values())] = sample.value
    return found


async def test_ingress_exports_request_metrics_and_head_exports_queue_time(
    clock: MockClock,
) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        a, b = cluster.nodes["a"], cluster.nodes["b"]
        await cluster.ready(cluster.publish("b"))
        assert await scrape(a) == await scrape(b) == {}
        b.pace = PACE
        async with http_client(a) as http:
            await ask(http, "hello", 5)
        assert await scrape(a) == {
            ("vllm:time_to_first_token_seconds_count", ""): 1,
            ("vllm:time_to_first_token_seconds_sum", ""): pytest.approx(5 * PACE),
            ("vllm:inter_token_latency_seconds_count", ""): 4,
            ("vllm:inter_token_latency_seconds_sum", ""): pytest.approx(4 * PACE),
            ("vllm:e2e_request_latency_seconds_count", ""): 1,
            ("vllm:e2e_request_latency_seconds_sum", ""): pytest.approx(9 * PACE),
            ("vllm:request_prompt_tokens_count", ""): 1,
            ("vllm:request_prompt_tokens_sum", ""): 5,
            ("vllm:request_generation_tokens_count", ""): 1,
            ("vllm:request_generation_tokens_sum", ""): 5,
            ("vllm:request_max_num_generation_tokens_count", ""): 1,
            ("vllm:request_max_num_generation_tokens_sum", ""): 5,
            ("vllm:request_decode_time_seconds_count", ""): 1,
            ("vllm:request_decode_time_seconds_sum", ""): pytest.approx(4 * PACE),
            ("vllm:request_time_per_output_token_seconds_count", ""): 1,
            ("vllm:request_time_per_output_token_seconds_sum", ""): pytest.approx(PACE),
            ("vllm:prompt_tokens_total", ""): 5,
            ("vllm:generation_tokens_total", ""): 5,
            ("vllm:prefix_cache_queries_total", ""): 5,
            ("vllm:request_success_total", "length"): 1,
        }
        assert await scrape(b) == {
            ("vllm:request_queue_time_seconds_count", ""): 1,
            ("vllm:request_prefill_time_seconds_count", ""): 1,
            ("vllm:request_prefill_time_seconds_sum", ""): pytest.approx(5 * PACE),
            ("pxd_stage_busy_seconds_total", "1-6"): pytest.approx(9 * PACE),
        }


async def test_busy_seconds_of_each_stage_leave_out_links_and_waiting(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        a, b = cluster.nodes["a"], cluster.nodes["b"]
        await cluster.ready(cluster.publish("a", "b"))
        a.pace, b.pace, b.delay = PACE / 10, PACE, 0.1
        async with http_client(a) as http, trio.open_nursery() as nursery:
            for text in ("hello", "world", "again"):
                nursery.start_soon(ask, http, text, 5)
        busy = "pxd_stage_busy_seconds_total"
        assert (await scrape(a))[busy, "1-3"] == pytest.approx(3 * 9 * a.pace)
        assert await scrape(b) == {(busy, "4-6"): pytest.approx(3 * 9 * b.pace)}


async def test_preemptions_equal_those_of_the_scheduler(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    preempted = []
    preempt = RequestPool.preempt

    def spy(scheduler: RequestPool, sequence: Sequence) -> None:
        preempted.append(sequence.request_id)
        preempt(scheduler, sequence)

    monkeypatch.setattr(RequestPool, "preempt", spy)
    cluster = ServingCluster("a")
    a = cluster.nodes["a"]
    a.kv_tokens, a.pace = 256, 0.01
    async with cluster.running(), http_client(a) as http:
        await cluster.ready(cluster.publish("a"))
        async with trio.open_nursery() as nursery:
            for text in ("one", "two", "three"):
                nursery.start_soon(partial(ask, http, text, 150, ignore_eos=True))
        samples = await scrape(a)
    assert preempted
    assert samples["vllm:num_preemptions_total", ""] == len(preempted)
    assert samples["vllm:request_prefill_time_seconds_count", ""] == 3


@pytest.mark.slow
async def test_draft_counts_equal_those_of_the_scheduler(monkeypatch: pytest.MonkeyPatch) -> None:
    drafts: list[tuple[int, int]] = []
    verify = Speculator.verify

    def spy(speculator: Speculator, sequence: Sequence, *arguments) -> object:
        num_proposed = 0 if sequence.is_scoring_prompt else len(sequence.draft_tokens)
        result, num_rejected = verify(speculator, sequence, *arguments)
        if num_proposed:
            drafts.append((num_proposed, num_proposed - num_rejected))
        return result, num_rejected

    monkeypatch.setattr(Speculator, "verify", spy)
    monkeypatch.setattr(SpeculationPolicy, "needs_baseline", lambda *_: False)
    monkeypatch.setattr(SpeculationPolicy, "choose_draft_length", lambda *_: 4)
    # The answer copies the prompt with changes, and ends in the middle of a copy.
    sentence = "the quick brown fox jumps over the lazy dog. "
    async with serving(sentence + sentence.replace("fox", "cat") + sentence[:24]) as client:
        response = await client.complete(prompt=sentence * 2, max_tokens=200, echo=True, logprobs=0)
        response.raise_for_status()
        samples = await scrape(client.node)
    proposed, accepted = map(sum, zip(*drafts, strict=True))
    assert samples["vllm:spec_decode_num_drafts_total", ""] == len(drafts)
    assert samples["vllm:spec_decode_num_draft_tokens_total", ""] == proposed
    assert samples["vllm:spec_decode_num_accepted_tokens_total", ""] == accepted
    assert 0 < accepted < proposed


async def test_a_model_that_the_cluster_no_longer_has_loses_its_series(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        a = cluster.nodes["a"]
        await cluster.ready(plan := cluster.publish("a"))
        async with http_client(a) as http:
            await ask(http, "hello", 5)
        cluster.update("a", models=(ModelOnDisk("sums"),))
        a.take(replace(plan, models=()))
        await cluster.until(lambda: not a.view.record.stages)
        await scrape(a)
        cluster.update("a", models=())
        assert (await scrape(a))["vllm:generation_tokens_total", ""] == 5
        assert b"sums" not in a.plane.metrics()


async def test_failures_are_exported_while_a_stored_model_is_not_loaded(clock: MockClock) -> None:
    """A model that is loaded on demand can fail and leave the plan between two scrapes."""
    async with ServingCluster("a").running() as cluster:
        a = cluster.nodes["a"]
        cluster.update("a", models=(ModelOnDisk("sums"),))
        assert b'pxd_engine_failures_total{kind="crashed",model_name="sums"} 0' in a.plane.metrics()
        await cluster.ready(plan := cluster.publish("a"))
        a.executors[0].die("of old age")
        await cluster.until(lambda: a.plane.stages.recent_failures)
        a.take(replace(plan, models=()))
        await cluster.until(lambda: not a.view.record.stages)
        assert (await scrape(a))["pxd_engine_failures_total", "crashed"] == 1


async def test_busy_seconds_do_not_fall_when_a_stage_is_replaced(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        a = cluster.nodes["a"]
        await cluster.ready(plan := cluster.publish("a"))
        a.pace = PACE
        async with http_client(a) as http:
            await ask(http, "hello", 5)
        a.take(replace(plan, models=()))
        await cluster.until(lambda: not a.view.record.stages)
        await cluster.ready(cluster.publish("a"))
        busy_s = (await scrape(a)).get(("pxd_stage_busy_seconds_total", "1-6"))
        assert busy_s == pytest.approx(9 * PACE)


@pytest.mark.slow
async def test_aborts_and_recoveries_appear_in_metrics_and_request_log(
    clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "pxd.requests")
    cluster = ServingCluster("a", "b")
    a, b = cluster.nodes["a"], cluster.nodes["b"]
    a.settings = replace(a.settings, log_requests=True)
    b.kv_tokens, b.pace = 256, PACE
    async with cluster.running(), http_client(a) as http, trio.open_nursery() as nursery:
        await cluster.ready(cluster.publish("b"))
        b.gate = trio.Event()
        nursery.start_soon(ask, http, "x" * 150, 10)
        await cluster.until(lambda: b.running == 1)
        leaving = trio.CancelScope()

        async def leave() -> None:
            with leaving:
                await ask(http, "secret" * 20, 10)

        nursery.start_soon(leave)
        await cluster.until(lambda: b.waiting == 1)
        samples = await scrape(b)
        assert (
            samples["vllm:num_requests_running", ""]
            == samples["vllm:num_requests_waiting", ""]
            == 1
        )
        assert samples["vllm:kv_cache_usage_perc", ""] == 0.75
        leaving.cancel()
        await cluster.until(lambda: not b.waiting)
        b.gate.set()
        await cluster.until(
            lambda: any(isinstance(each, Output) and each.tokens for *_, each in cluster.frames)
        )
        b.executors[0].die("of old age")
    assert (await scrape(b))["pxd_engine_failures_total", "crashed"] == 1
    samples = await scrape(a)
    assert samples["pxd_recoveries_total", ""] == 1
    assert samples["vllm:request_success_total", "length"] == 1
    assert samples["vllm:request_success_total", "abort"] == 1
    assert samples["vllm:generation_tokens_total", ""] == 10
    left, done = (each.getMessage() for each in caplog.records if each.name == "pxd.requests")
    assert "abort, 120 tokens in, 0 cached, 0 out, TTFT unknown, speed unknown" in left
    assert "secret" not in left
    assert re.fullmatch(
        r"request \w+ of sums: length, 150 tokens in, 0 cached, 10 out, TTFT [\d.]+ s, "
        r"[\d.]+ tokens/s, pipeline \w+, recoveries: 1, no key",
        done,
    )


async def test_prefix_cache_hits_metric_equals_cached_tokens_in_usage() -> None:
    async with serving("Yes.") as client:
        cached = 0
        for _ in range(2):
            response = await client.complete(prompt="Is this long? " * 40, max_tokens=9)
            cached += response.json()["usage"]["prompt_tokens_details"]["cached_tokens"]
        samples = await scrape(client.node)
        assert samples["vllm:prefix_cache_hits_total", ""] == cached > 0
