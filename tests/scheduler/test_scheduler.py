"""The step scheduler against a model of the pipeline that checks every step it is given."""

import math

import pytest
from msgspec.structs import replace

from pxd.request_options import Score
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.chunk_size import PassCost
from pxd.scheduler.memory_pressure import MIN_STEP_TOKENS
from pxd.scheduler.scheduler import NeverFits, Scheduler
from pxd.scheduler.waiting_queue import OLDEST_EVERY, QueueFull
from pxd.wire import SampledToken
from tests.scheduler.configs import scheduler_config
from tests.scheduler.driver import drain, make, pool
from tests.scheduler.failed_steps import fail_step
from tests.scheduler.pipeline import (
    EOS,
    Pipeline,
    SharingPipeline,
    answer,
    request,
)


def test_announce_session_schedules_one_empty_step() -> None:
    scheduler = make()
    assert scheduler.schedule() is None
    scheduler.announce_session()
    greeting = scheduler.schedule()
    assert greeting is not None
    assert (greeting.rows, greeting.new_requests, greeting.releases) == ([], [], [])
    scheduler.step_done(greeting.number, [])
    assert scheduler.schedule() is None


def test_samples_per_step_are_capped_at_step_samples() -> None:
    scheduler = make(step_samples=5)
    for number in range(8):
        scheduler.add(request(number, [1], 9))
    scheduler.add(replace(request(8, [1], 30), task=Score(tuple(range(2, 22)))))
    samples, scored = [], 0
    for _ in range(6):
        step = scheduler.schedule()
        assert step is not None
        samples.append(sum(row.num_samples for row in step.rows))
        scored += step.num_scored
        scheduler.step_done(
            step.number,
            [
                SampledToken(row.request_id, row.position + n + 1, 2)
                for row in step.rows
                for n in range(row.num_tokens)
            ],
        )
    assert max(samples) == 5
    assert scored


def test_last_prompt_token_is_scheduled_as_a_separate_decode_step() -> None:
    scheduler = make()
    scheduler.add(request(0, [1, 2, 3], 2))
    first = scheduler.schedule()
    assert first is not None
    assert [(r.position, r.num_tokens, r.num_samples) for r in first.rows] == [(0, 2, 0)]
    assert scheduler.schedule() is None, "one stage takes one step at a time"
    scheduler.step_done(first.number, [])
    second = scheduler.schedule()
    assert second is not None
    assert [(r.position, r.num_tokens, r.num_samples) for r in second.rows] == [(2, 1, 1)]
    assert second.tokens == [3]


def test_long_prompts_are_chunked_and_other_requests_go_on() -> None:
    scheduler = make(in_flight=2, prefill_chunk=4, step_tokens=8)
    pipeline = Pipeline()
    scheduler.add(request(0, [1], 50))
    scheduler.add(request(1, range(20), 1))
    mixed = 0
    while 1 in scheduler.request_ids:
        step = scheduler.schedule()
        assert step is not None
        assert len(step.tokens) <= 8
        counts = {row.request_id: row.num_tokens for row in step.rows}
        mixed += counts.get(0) == 1 and counts.get(1, 0) > 1
        scheduler.step_done(step.number, pipeline.run(step))
    assert mixed >= 3


def counts(scheduler: Scheduler, pipeline: Pipeline | SharingPipeline) -> dict[int, int]:
    """Run a step; return how many positions of each request it had."""
    step = scheduler.schedule()
    assert step is not None
    scheduler.step_done(step.number, pipeline.run(step))
    return {row.request_id: row.num_tokens for row in step.rows}


def test_prefill_gets_the_work_budget_left_after_decodes() -> None:
    scheduler = make(in_flight=2)
    scheduler.limit(work_budget=200)
    scheduler.add(request(1, [1], 9))
    scheduler.add(request(2, range(1000), 9))
    steps = [scheduler.schedule(), scheduler.schedule()]
    assert [[row.num_tokens for row in step.rows] for step in steps if step] == [[1, 191], [128]]


def test_short_prompts_overtake_a_long_one_that_gets_every_second_step() -> None:
    scheduler, pipeline = make(100_000), Pipeline()
    scheduler.limit(work_budget=1)
    scheduler.add(request(0, range(5000), 1))
    served = []
    for newcomer in range(1, 7):
        scheduler.add(request(newcomer, [newcomer] * 60, 1))
        served += [number for number, count in counts(scheduler, pipeline).items() if count > 1]
    assert served == [1, 0, 2, 0, 3, 0]


def test_equal_length_prompts_finish_in_arrival_order() -> None:
    scheduler, pipeline = make(100_000), Pipeline()
    scheduler.limit(work_budget=100)
    for number in range(4):
        scheduler.add(request(number, [number] * 400, 1))
    assert list(drain(scheduler, pipeline)) == [0, 1, 2, 3]


@pytest.mark.parametrize("out_of_memory", [False, True])
def test_prefill_is_not_starved_by_many_decoding_requests(out_of_memory: bool) -> None:
    scheduler, pipeline = make(100_000), Pipeline()
    scheduler.limit(work_budget=64)
    for number in range(1, 100):
        scheduler.add(request(number, [number], 50))
    if out_of_memory:
        # Stages had no memory for larger steps.
        scheduler.pressure.shrink(MIN_STEP_TOKENS * 4, 1)
    scheduler.add(request(0, range(130), 1))
    steps = [counts(scheduler, pipeline).get(0, 0) for _ in range(40)]
    assert sum(steps) == 130


def test_prefill_chunks_shrink_with_context_but_not_below_one_block() -> None:
    scheduler, pipeline = make(100_000), Pipeline()
    scheduler.limit(work_budget=500)
    scheduler.add(request(0, range(20_000), 1))
    pieces = [counts(scheduler, pipeline)[0] for _ in range(60)]
    assert pieces[0] == 7 * BLOCK_TOKENS
    assert pieces == sorted(pieces, reverse=True)
    assert pieces[-1] == 2 * BLOCK_TOKENS
    scheduler.limit(work_budget=1)
    assert counts(scheduler, pipeline) == {0: BLOCK_TOKENS}


def test_eos_token_is_excluded_from_output() -> None:
    scheduler = make()
    scheduler.add(request(3, [1, 2], 10, eos=frozenset({EOS})))
    assert drain(scheduler, Pipeline(ends={3: 4})) == {3: answer([1, 2], 2)}


def test_only_a_prompt_that_fills_the_cache_is_refused() -> None:
    scheduler = make(kv_tokens=BLOCK_TOKENS * 2)
    with pytest.raises(NeverFits, match="128 tokens"):
        scheduler.add(request(0, [1] * 128, 1))
    scheduler.add(request(0, [1] * 100, 32_000))
    assert len(drain(scheduler, Pipeline())[0]) == 28


def test_a_request_without_tokens_or_max_new_is_refused() -> None:
    for bad in (request(0, [], 1), request(0, [1], 0)):
        with pytest.raises(ValueError, match="at least one token"):
            make().add(bad)


def test_the_queue_is_bounded() -> None:
    config = scheduler_config(kv_tokens=1000, max_waiting=2)
    scheduler = Scheduler(config)
    for number in range(2):
        scheduler.add(request(number, [1], 1))
    with pytest.raises(QueueFull):
        scheduler.add(request(2, [1], 1))
    assert scheduler.cancel(0)
    scheduler.add(request(2, [1], 1))
    assert scheduler.waiting_ids == [1, 2]


def test_decodes_are_spread_over_the_steps_in_flight() -> None:
    scheduler = make(in_flight=3)
    for number in range(6):
        scheduler.add(request(number, [1], 5))
    steps = [scheduler.schedule() for _ in range(3)]
    assert [len(step.rows) for step in steps if step] == [2, 2, 2]
    assert scheduler.schedule() is None


def test_a_failed_step_ends_its_requests_and_releases_them_everywhere() -> None:
    scheduler = make(in_flight=2)
    scheduler.add(request(0, [1], 5))
    scheduler.add(request(1, [1], 5))
    first, second = scheduler.schedule(), scheduler.schedule()
    assert first is not None
    assert second is not None
    assert fail_step(scheduler, first.number, (99,)) == [0]
    assert fail_step(scheduler, first.number) == []
    after = scheduler.schedule()
    assert after is not None
    assert after.releases == [0]
    assert scheduler.request_ids == [1]


def test_step_failed_removes_request_blocks_from_prefix_cache() -> None:
    scheduler, pipeline = make(), Pipeline()
    tokens = range(3 * BLOCK_TOKENS)
    scheduler.add(request(0, tokens, 9))
    step = scheduler.schedule()
    assert step is not None
    scheduler.step_done(step.number, pipeline.run(step))
    assert pool(scheduler).num_cached == 2
    step = scheduler.schedule()
    assert step is not None
    assert fail_step(scheduler, step.number) == [0]
    assert pool(scheduler).num_cached == 0


def test_releases_of_a_failed_step_are_not_lost() -> None:
    scheduler = make(in_flight=2)
    scheduler.add(request(0, [1], 5))
    first = scheduler.schedule()
    assert first is not None
    scheduler.cancel(0)
    scheduler.add(request(1, [1], 5))
    second = scheduler.schedule()
    assert second is not None
    assert second.releases == [0]
    fail_step(scheduler, second.number)
    released = scheduler.schedule()
    assert released is None or released.releases == [1]
    scheduler.step_done(first.number, [])
    scheduler.add(request(2, [1], 5))
    seen = set(released.releases) if released else set()
    while (step := scheduler.schedule()) is not None:
        seen.update(step.releases)
    assert seen == {0, 1}


def test_deadlines_end_requests_in_every_state() -> None:
    scheduler = make(max_running=1)
    scheduler.add(request(0, [1], 5, deadline=10.0))
    scheduler.add(request(1, [1], 5, deadline=5.0))
    scheduler.add(request(2, [1], 5))
    step = scheduler.schedule()
    assert step is not None
    assert scheduler.expire(4.9) == []
    assert scheduler.expire(5.0) == [1]
    assert scheduler.expire(20.0) == [0]
    assert scheduler.request_ids == [2]
    assert not scheduler.cancel(0)


def test_next_deadline_ignores_cancelled_and_expired_requests() -> None:
    scheduler = make()
    assert scheduler.next_deadline == math.inf
    for number in range(500):
        scheduler.add(request(number, [1], 5, deadline=float(number)))
        if number % 5:
            scheduler.cancel(number)
    assert scheduler.next_deadline == 0.0
    assert scheduler.expire(250.0) == list(range(0, 251, 5))
    assert scheduler.next_deadline == 255.0
    for number in scheduler.request_ids:
        scheduler.cancel(number)
    assert scheduler.next_deadline == math.inf


def order_of_admission(scheduler: Scheduler) -> list[int]:
    """With one request at a time and one token for each."""
    pipeline, order = Pipeline(), []
    while (step := scheduler.schedule()) is not None:
        order += [row.request_id for row in step.rows if row.num_samples]
        scheduler.step_done(step.number, pipeline.run(step))
    return order


def test_high_priority_is_admitted_first_without_starving_oldest_request() -> None:
    scheduler = make(max_running=1)
    scheduler.add(request(0, [1], 1))
    for number in range(1, 30):
        scheduler.add(request(number, [1], 1, priority=-5))
    order = order_of_admission(scheduler)
    assert order[0] == 1
    assert order.index(0) == OLDEST_EVERY - 1
    assert sorted(order) == list(range(30))


def test_admission_is_round_robin_across_tenants() -> None:
    scheduler = make(max_running=1)
    for number in range(20):
        scheduler.add(request(number, [1], 1, tenant="crowd"))
    for number in range(20, 23):
        scheduler.add(request(number, [1], 1, tenant="single"))
    order = order_of_admission(scheduler)
    assert all(order.index(number) <= latest for number, latest in ((20, 1), (21, 4), (22, 7)))
    assert order[:1] == [0]


def test_high_priority_flood_does_not_starve_other_tenants() -> None:
    """However much one tenant has queued before, and however urgent it says that it is."""
    scheduler = make(max_running=1)
    for number in range(400):
        scheduler.add(request(number, [1], 1, tenant="flood", priority=-10))
    for number in range(400, 410):
        scheduler.add(request(number, [1], 1, tenant="calm", priority=10))
    order = order_of_admission(scheduler)
    assert max(order.index(number) for number in range(400, 410)) < 40


def test_priority_orders_requests_within_a_tenants_fair_share() -> None:
    scheduler = make(max_running=1)
    for number in range(40):
        scheduler.add(request(number, [1], 1, tenant="one", priority=number % 2))
    for number in range(40, 80):
        scheduler.add(request(number, [1], 1, tenant="two"))
    order = order_of_admission(scheduler)
    urgent = [order.index(number) for number in range(0, 40, 2)]
    assert sum(urgent) < sum(order.index(number) for number in range(1, 40, 2))
    assert max(urgent) < 60


def test_admission_is_round_robin_across_clients_of_a_tenant() -> None:
    scheduler = make(max_running=1)
    for number in range(20):
        scheduler.add(request(number, [1], 1, tenant="s", client="crowd"))
    for number in range(20, 23):
        scheduler.add(request(number, [1] * 30, 1, tenant="s", client="single"))
    order = order_of_admission(scheduler)
    assert max(order.index(number) for number in (20, 21, 22)) < 8


def test_a_long_prompt_does_not_wait_for_all_short_ones_of_another_client() -> None:
    scheduler = make(max_running=21, prefill_chunk=8, step_tokens=8)
    for number in range(20):
        scheduler.add(request(number, [1] * 9, 1, client="script"))
    scheduler.add(request(20, [1] * 12, 1, client="chat"))
    assert order_of_admission(scheduler).index(20) < 4


def test_fair_share_of_a_tenant_does_not_grow_with_its_client_count() -> None:
    scheduler = make(max_running=1)
    for number in range(50):
        scheduler.add(request(number, [1], 1, tenant="many", client=f"c{number}"))
    for number in range(50, 60):
        scheduler.add(request(number, [1], 1, tenant="one", client="c"))
    order = order_of_admission(scheduler)
    assert max(order.index(number) for number in range(50, 60)) < 30


def test_request_finishes_despite_repeated_high_priority_preemption() -> None:
    """Before it has read its prompt again, somebody more urgent always needs its blocks."""
    scheduler = make(6 * BLOCK_TOKENS, prefix_cache=False, prefill_chunk=1, step_tokens=64)
    pipeline = Pipeline(capacity=6)
    scheduler.add(request(0, [0] * 200, 1))
    finished: set[int] = set()
    urgent = 0
    for number in range(3000):
        if number % 37 == 0 and sum(other > 0 for other in scheduler.request_ids) < 2:
            urgent += 1
            scheduler.add(request(urgent, [urgent], 150, priority=-3))
        step = scheduler.schedule()
        assert step is not None
        results = scheduler.step_done(step.number, pipeline.run(step))
        finished |= {result.request_id for result in results if result.finish}
    assert 0 in finished
    assert len(finished) > 10


def test_a_common_prefix_is_computed_once() -> None:
    scheduler, pipeline = make(), Pipeline()
    common = list(range(1000, 1000 + 2 * BLOCK_TOKENS))
    scheduler.add(request(0, [*common, 1], 3))
    assert drain(scheduler, pipeline) == {0: answer([*common, 1], 3)}
    scheduler.add(request(1, [*common, 2], 3))
    first = scheduler.schedule()
    assert first is not None
    [new_request] = first.new_requests
    assert (new_request.num_cached_tokens, len(new_request.hits)) == (2 * BLOCK_TOKENS, 2)
    assert [(row.position, row.num_samples) for row in first.rows] == [(2 * BLOCK_TOKENS, 1)]
    [result] = scheduler.step_done(first.number, pipeline.run(first))
    assert result.num_cached_tokens == 2 * BLOCK_TOKENS
    # The second one has taken the blocks over; a third one meanwhile gets copies.
    scheduler.add(request(2, [*common, 3], 3))
    answers = drain(scheduler, pipeline)
    assert answers[1] == answer([*common, 2], 3)[1:]
    assert answers[2] == answer([*common, 3], 3)
    assert pipeline.copied == 4 * BLOCK_TOKENS


@pytest.mark.parametrize("shares", [False, True])
@pytest.mark.parametrize("leaves", [False, True])
def test_concurrent_requests_compute_their_shared_prefix_once(shares: bool, leaves: bool) -> None:
    scheduler = make(100_000, shares_blocks=shares)
    scheduler.limit(work_budget=300)
    pipeline = SharingPipeline(100_000) if shares else Pipeline()
    common, rest = list(range(20 * BLOCK_TOKENS)), 10
    for number in range(4):
        scheduler.add(request(number, [*common, *[number] * rest], 1))
    computed = sum(counts(scheduler, pipeline).values())
    if leaves:
        scheduler.cancel(0)
    while scheduler.request_ids:
        computed += sum(counts(scheduler, pipeline).values())
    assert computed == len(common) + (4 - leaves) * rest


def test_fully_cached_prompt_still_recomputes_its_last_block() -> None:
    scheduler, pipeline = make(), Pipeline()
    tokens = list(range(2 * BLOCK_TOKENS))
    for number in range(2):
        scheduler.add(request(number, tokens, 2))
        assert drain(scheduler, pipeline)[number] == answer(tokens, 2)
    assert pipeline.copied == 2 * BLOCK_TOKENS - 1


def test_shared_prefix_blocks_are_reference_counted() -> None:
    scheduler = make(shares_blocks=True)
    common = list(range(2 * BLOCK_TOKENS))
    scheduler.add(request(0, [*common, 1], 30))
    for _ in range(2):
        step = scheduler.schedule()
        assert step is not None
        sampled = [SampledToken(0, len(common) + 1, 9)] if step.rows[0].num_samples else []
        scheduler.step_done(step.number, sampled)
    used = pool(scheduler).num_used
    scheduler.add(request(1, [*common, 2], 30))
    step = scheduler.schedule()
    assert step is not None
    [new_request] = step.new_requests
    [allocation] = [allocation for allocation in step.new_blocks if allocation.request_id == 1]
    assert allocation.blocks[:2] == new_request.hits
    assert pool(scheduler).num_used == used + 1
    scheduler.cancel(0)
    assert pool(scheduler).ref_count(new_request.hits[0]) == 1


def test_when_blocks_run_out_the_newest_request_is_preempted_and_still_finishes() -> None:
    scheduler = make(6 * BLOCK_TOKENS)
    pipeline = Pipeline(capacity=6)
    prompts = {number: [number] * BLOCK_TOKENS for number in range(3)}
    for number, tokens in prompts.items():
        scheduler.add(request(number, tokens, 4 * BLOCK_TOKENS))
    order: list[int] = []
    answers: dict[int, list[int]] = {number: [] for number in prompts}
    while (step := scheduler.schedule()) is not None:
        for result in scheduler.step_done(step.number, pipeline.run(step)):
            answers[result.request_id] += result.tokens
            order += [result.request_id] if result.finish else []
    assert order == [0, 1, 2]
    assert answers == {n: answer(tokens, 4 * BLOCK_TOKENS) for n, tokens in prompts.items()}


@pytest.mark.slow
def test_10k_requests_including_a_100k_token_prompt_all_complete() -> None:
    scheduler, pipeline = make(kv_tokens=200_000), Pipeline()
    scheduler.add(request(0, range(100_000), 1))
    for number in range(1, 10_000):
        scheduler.add(request(number, [number], 1))
    assert len(drain(scheduler, pipeline)) == 10_000


def test_requests_waiting_for_shared_prefix_never_run_without_blocks() -> None:
    scheduler, pipeline = make(50 * BLOCK_TOKENS), Pipeline()
    common = list(range(10 * BLOCK_TOKENS))
    document = [*common, *range(5 * BLOCK_TOKENS)]
    scheduler.add(request(0, [*common, 7], 30))
    counts(scheduler, pipeline)
    scheduler.limit(work_budget=BLOCK_TOKENS)
    scheduler.add(request(1, [*document, 1], 1))
    counts(scheduler, pipeline)
    scheduler.cancel(0)
    for number in (2, 3):
        scheduler.add(request(number, [*document, number], 1))
    drain(scheduler, pipeline)


@pytest.mark.parametrize("shares", [False, True])
def test_cached_blocks_are_evicted_for_batch_padding_unless_shares_blocks(shares: bool) -> None:
    scheduler = Scheduler(scheduler_config(kv_tokens=16 * BLOCK_TOKENS, shares_blocks=shares))
    pool = scheduler.kv_cache.pool
    for block in pool.allocate(16):
        pool.register(block, bytes([block]))
    pool.release(range(16))
    scheduler.add(request(1, range(9), 5))
    scheduler.add(request(2, range(100), 5))
    scheduler.step_done(scheduler.schedule().number, ())
    assert sorted(scheduler.schedule().evicted) == ([] if shares else [10, 11, 12])


@pytest.mark.parametrize(("price_in_blocks", "expected"), [(0, [2, 4, 7]), (3, [6])])
def test_costly_checkpoints_are_further_apart(price_in_blocks: int, expected: list[int]) -> None:
    cost = PassCost(doubling_context=math.inf, checkpoint=price_in_blocks * BLOCK_TOKENS)
    scheduler = make(state_blocks=1, pass_cost=cost)
    scheduler.add(request(0, [1], 8 * BLOCK_TOKENS))
    positions = []
    while step := scheduler.schedule():
        positions += [save.position // BLOCK_TOKENS for save in step.saves if step.rows]
        samples = [SampledToken(0, row.position + 1, 1) for row in step.rows]
        scheduler.step_done(step.number, samples)
    assert positions == expected


def test_partial_hit_of_a_failed_step_is_not_offered_again() -> None:
    scheduler = make(shares_blocks=True)
    scheduler.add(request(0, range(30), 1))
    drain(scheduler, SharingPipeline(100))
    for request_id, num_cached in ((1, 30), (2, 0)):
        scheduler.add(request(request_id, range(40), 1))
        step = scheduler.schedule()
        assert step.new_requests[0].num_cached_tokens == num_cached
        fail_step(scheduler, step.number)
