"""Steps that are sent ahead change when a token comes, but never which."""

import random
from collections import Counter

import pytest

from pxd.bounds import BACKGROUND_PRIORITY
from pxd.scheduler.run_ahead import is_worth_running_ahead
from tests.scheduler.eager_head import Head
from tests.scheduler.pipeline import (
    answer,
)


def run_history(seed, *, runs_ahead):
    dice = random.Random(seed)
    head = Head(
        runs_ahead=runs_ahead,
        blocks=dice.choice([6, 9, 64]),
        max_running=dice.choice([1, 3, 8]),
        prefill_chunk=dice.choice([40, 512]),
    )
    head.scheduler.limit(max_draft_tokens=dice.choice([0, 4]))
    arrivals = {dice.randrange(150): number for number in range(8)}
    cancel_after = {number: dice.choice([3, 40, 999, 999]) for number in range(8)}
    failures = {dice.randrange(200) for _ in range(dice.choice([0, 4]))}
    for turn in range(10_000):
        if (number := arrivals.pop(turn, None)) is not None:
            head.ask(
                number,
                [*range(100, dice.choice([100, 170])), *[number + 10] * dice.randint(1, 70)],
                dice.randint(1, 150),
                dice.choice([None, dice.randrange(100)]),
                tenant=dice.choice("ab"),
                priority=dice.choice([0, 0, 0, BACKGROUND_PRIORITY]),
            )
        for number, each in head.answers.items():
            if len(each.tokens) >= cancel_after[number]:  # as a stop string does
                head.drop(number)
                del each.tokens[cancel_after[number] :]
                each.finish = "cancelled"
        if turn in failures:
            head.fail_steps()
        head.send()
        if head.in_flight:
            head.turn()
        elif not arrivals:
            break
    assert not head.scheduler.request_ids
    assert head.scheduler.kv_cache.pool.num_used == 0
    return head


@pytest.mark.slow
def test_outputs_are_the_same_under_cancellation_preemption_drafts_and_failures():
    counts = Counter()
    for seed in range(40):
        ahead, plain = (run_history(seed, runs_ahead=is_on) for is_on in (True, False))
        for number, each in ahead.answers.items():
            output, other = each.tokens, plain.answers.pop(number)
            assert (output, each.finish) == (other.tokens, other.finish), seed
            assert output[:8] == answer(ahead.prompts[number], len(output[:8]))
        assert not plain.answers
        assert not plain.counts["ahead"]
        counts += ahead.counts
        counts["requests"] += len(ahead.answers)
    assert counts["ahead"] > 2000
    assert counts["drafts"] > 100
    assert counts["announced"] > counts["requests"] + 20  # so some were preempted


def test_the_engine_always_has_its_next_step_but_none_beyond_max_tokens():
    head = Head()
    head.ask(0, [1], 200)
    depths = []
    while head.scheduler.request_ids:
        head.send()
        depths.append(len(head.in_flight))
        head.turn()
    assert depths == [2] * 199 + [1]


@pytest.mark.parametrize("priority", [0, BACKGROUND_PRIORITY], ids=["tenant", "background"])
def test_a_guest_still_displaces_a_request_that_always_has_a_step_in_flight(priority):
    head = Head(max_running=3)
    for number in range(3):
        head.ask(number, [number + 10], 500, tenant="script", priority=priority)
    for _ in range(5):
        head.turn()
    head.ask(9, [1], 500, tenant="guest")
    for _ in range(4):
        head.turn()
    assert head.answers[9].tokens


def test_a_long_queue_of_one_tenant_does_not_stop_steps_ahead():
    head = Head(max_running=2)
    for number in range(9):
        head.ask(number, [number + 10], 50, priority=BACKGROUND_PRIORITY)
    for _ in range(30):
        head.turn()
    assert head.counts["ahead"] >= 28


def test_only_short_steps_or_large_batches_are_sent_ahead():
    assert is_worth_running_ahead(0.004, 1)
    assert not is_worth_running_ahead(0.03, 1)
    assert is_worth_running_ahead(0.03, 64)
