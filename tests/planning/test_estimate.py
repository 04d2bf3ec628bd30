"""What a pipeline is expected to do, reckoned by hand.

Every layer has 10^9 bytes of weights, so 10^9 FLOPs per token; every node 1 TFLOP/s, and reads
1,000 GB/s.
A layer of a decode step is then 1 ms of traffic, and 1 ms of arithmetic per request.
A chunk reads it in 2.25 ms. The session is scaled to a prompt of 1,000 tokens.
"""

from typing import Any

import pytest
from msgspec.structs import replace

from pxd.planning.links import HOP_S, Link
from pxd.planning.model import DeviceOffer, MeasuredSpeed, ModelCost
from pxd.planning.planner import plan_cluster
from pxd.planning.result import PipelineEstimate, PlanInputs, RequestMix
from pxd.planning.speed import BANDWIDTH_EFFICIENCY, STAGE_OVERHEAD_S
from tests.planning.clusters import SETTINGS, replanned
from tests.planning.published_speeds import accuracy, read_rows

MS = 1e-3
OVER = STAGE_OVERHEAD_S
READ = 2.25 * MS


def node(name: str, **values: Any) -> DeviceOffer:
    plain: dict[str, Any] = {
        "memory": 10**11,
        "tflops": 1.0,
        "bandwidth": 1000 / BANDWIDTH_EFFICIENCY,
    }
    return DeviceOffer(id=name, **plain | values)


def model(layers: int = 2, **values: Any) -> ModelCost:
    plain: dict[str, Any] = {
        "layer_bytes": (10**9,) * layers,
        "embedding_bytes": 0,
        "lm_head_bytes": 0,
        "tied": False,
        "kv_bytes_per_token": (0,) * layers,
        "splits": tuple(range(1, layers)),
        "hidden_size": 500_000,
    }
    return ModelCost(**plain | values)


def estimated(
    model: ModelCost,
    *stages: tuple[DeviceOffer, int, int],
    rtt: float = 0.0,
    prompt: int = 1000,
) -> PipelineEstimate:
    """Of one given pipeline; links carry 1 GB/s, that is a position in 1 ms."""
    offers = tuple(offer for offer, _, _ in stages)
    links = [Link(a.id, b.id, rtt, 1.0) for a in offers for b in offers if a is not b]
    inputs = PlanInputs(
        model=model,
        offers=offers,
        settings=replace(SETTINGS, min_kv_tokens=round(prompt * 65_536 / 30_000)),
        links=tuple(links) if rtt else (),
        request_mix=RequestMix(prompt=1000, output=100, max_requests=4),
    )
    placement = tuple((offer.id, start, end) for offer, start, end in stages)
    (estimate,) = replanned([placement], inputs).estimates
    return estimate


def test_bandwidth_bound_single_node_has_no_hops_and_batches_for_free() -> None:
    found = estimated(model(), (node("a", tflops=1000.0), 0, 2))
    assert found.token_s == pytest.approx(2 * MS + OVER)
    assert [stage.hop_s for stage in found.stages] == [0]
    # Four requests read the weights once.
    assert found.requests == 4
    assert found.tokens_per_s == pytest.approx(4 / found.token_s)
    assert found.stages[0].decode_s == found.token_s


def test_compute_bound_step_time_grows_with_batch_size() -> None:
    found = estimated(model(), (node("a"), 0, 2))
    assert found.token_s == pytest.approx(2 * MS + OVER)
    assert found.tokens_per_s == pytest.approx(4 / (8 * MS + OVER))


def test_prefill_time_is_compute_bound() -> None:
    found = estimated(model(), (node("a"), 0, 2))
    assert found.stages[0].prefill_s == pytest.approx(2 * (1000 * MS + READ) + OVER)
    assert found.ttft_s == pytest.approx(found.stages[0].prefill_s)


def test_lm_head_adds_to_decode_time_but_not_prefill_time() -> None:
    found = estimated(model(lm_head_bytes=3 * 10**9), (node("a"), 0, 1), (node("b"), 1, 2))
    plain = estimated(model(), (node("a"), 0, 1), (node("b"), 1, 2))
    assert [stage.decode_s for stage in found.stages] == pytest.approx(
        [1 * MS + OVER, 4 * MS + OVER]
    )
    assert [a.prefill_s for a in found.stages] == [b.prefill_s for b in plain.stages]


def test_high_rtt_limits_peak_throughput() -> None:
    found = estimated(model(), (node("a"), 0, 1), (node("b"), 1, 2), rtt=0.2)
    onward, home = HOP_S + 100 * MS + 1 * MS, HOP_S + 100 * MS
    assert [stage.hop_s for stage in found.stages] == pytest.approx([onward, home])
    assert found.token_s == pytest.approx(2 * (1 * MS + OVER) + onward + home)
    # Two micro-batches of two requests are under way together.
    assert found.requests == 4
    assert found.tokens_per_s == pytest.approx(4 / (2 * (2 * MS + OVER) + onward + home))


def test_ttft_counts_prompt_transfer_on_every_hop_except_return() -> None:
    found = estimated(model(), (node("a"), 0, 1), (node("b"), 1, 2), rtt=0.2)
    carried = HOP_S + 100 * MS + 1000 * MS
    prefill = sum(stage.prefill_s for stage in found.stages)
    assert found.ttft_s == pytest.approx(prefill + carried + found.stages[-1].hop_s)


def test_slowest_stage_limits_peak_throughput() -> None:
    for stages, bottleneck in (([1, 3], 1), ([3, 1], 0)):
        a = (node("a", tflops=1000.0), 0, stages[0])
        b = (node("b", tflops=1000.0), stages[0], 4)
        found = estimated(model(4, hidden_size=0), a, b)
        assert found.bottleneck == bottleneck
        assert found.stages[bottleneck].decode_s == pytest.approx(3 * MS + OVER)
        # Two requests in each of two micro-batches.
        assert found.tokens_per_s == pytest.approx(4 / (2 * (3 * MS + OVER)))


def test_kv_capacity_bounds_the_batch() -> None:
    # 10^11 bytes of memory are 2 * 10^10 of KV, and a request of 1,100 tokens takes 8.8 * 10^9.
    small = model(kv_bytes_per_token=(4_000_000,) * 2)
    found = estimated(small, (node("a", tflops=1000.0), 0, 2))
    assert found.requests == 2
    # Half-way through the session 1,540 tokens of KV are read beside the weights.
    assert found.token_s == pytest.approx(2 * (1 * MS + 1540 * 0.004 * MS) + OVER)


def test_ttft_of_long_prompt_pipelines_chunks_across_stages() -> None:
    long = estimated(model(), (node("a"), 0, 1), (node("b"), 1, 2), rtt=0.2, prompt=3 * 2048)
    chunk = 2048 * MS + READ + OVER
    carried = HOP_S + 100 * MS + 2048 * MS
    assert [stage.prefill_s for stage in long.stages] == pytest.approx([3 * chunk] * 2)
    # The first chunk goes all the way; each of the others takes as long as the slow link.
    assert long.ttft_s == pytest.approx(2 * chunk + carried + 2 * carried + long.stages[-1].hop_s)


def test_ttft_grows_smoothly_across_chunk_boundary() -> None:
    full = estimated(model(), (node("a"), 0, 2), prompt=2048)
    more = estimated(model(), (node("a"), 0, 2), prompt=2049)
    assert full.ttft_s < more.ttft_s < 1.01 * full.ttft_s


def test_stage_estimates_equal_measured_speeds_when_given() -> None:
    a = node("a", measured=MeasuredSpeed(0, 1, 7 * MS, 0.5 * MS, chunk=1000))
    b = node("b", measured=MeasuredSpeed(1, 3, 11 * MS, 0.25 * MS, chunk=1000))
    found = estimated(model(3, lm_head_bytes=10**9), (a, 0, 1), (b, 1, 3))
    assert [stage.decode_s for stage in found.stages] == pytest.approx([7 * MS, 11 * MS])
    assert [stage.prefill_s for stage in found.stages] == pytest.approx([500 * MS, 250 * MS])
    assert found.token_s == pytest.approx(18 * MS + sum(stage.hop_s for stage in found.stages))


def test_measured_speeds_carry_over_to_other_layers_in_proportion() -> None:
    # Three layers took twice their roofline, so the fourth is taken to do so too.
    slow = node("a", measured=MeasuredSpeed(0, 3, 2 * (3 * MS + OVER)))
    found = estimated(model(4), (slow, 0, 4))
    assert found.token_s == pytest.approx(2 * (4 * MS + OVER))


def test_unknown_speeds_are_the_mean_of_known_ones() -> None:
    known = node("a", bandwidth=500.0), node("b", bandwidth=1500.0)
    inputs = PlanInputs(
        model=model(1), offers=(*known, node("c", bandwidth=0.0)), settings=SETTINGS
    )
    plan = plan_cluster(inputs)
    times = {
        pipeline.stages[0].node: estimate.token_s
        for pipeline, estimate in zip(plan.pipelines, plan.estimates, strict=True)
    }
    # A mean of 1,000 GB/s.
    assert times["c"] == pytest.approx(MS / BANDWIDTH_EFFICIENCY + OVER)


def test_workload_seconds_sum_initial_prefill_and_thirty_turns() -> None:
    estimate = estimated(model(1, hidden_size=1), (node("a"), 0, 1), prompt=30_000)
    turn = (875 * MS + READ + OVER) + 214 * (MS + OVER)
    assert estimate.workload_s == pytest.approx(15 * (2000 * MS + READ + OVER) + 30 * turn)


@pytest.mark.parametrize("depth", [0, 5000])
def test_measured_decode_time_is_corrected_for_its_context_depth(depth: int) -> None:
    attending = model(1, kv_bytes_per_token=(10**6,))
    as_expected = MeasuredSpeed(0, 1, MS + depth * MS / 1000 + OVER, decode_depth=depth)
    measured = estimated(attending, (node("a", measured=as_expected), 0, 1))
    assert measured.token_s == pytest.approx(estimated(attending, (node("a"), 0, 1)).token_s)


@pytest.mark.parametrize("metric", ["prompt_tps", "decode_tps"])
def test_estimates_match_published_speeds_within_20_percent_median(metric: str) -> None:
    median_error, within_factor_two = accuracy(read_rows(), metric)
    assert median_error <= 0.2
    assert within_factor_two >= 0.9
