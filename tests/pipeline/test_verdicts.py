"""The verdict on each kind of failure, from the steps that a stage has seen."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from pxd.pipeline.blame import MIN_GOOD_STEPS, STABLE_AFTER_S, Witness
from pxd.request_options import SamplingParams
from pxd.serving.requests.generation import EngineFailed
from pxd.serving.requests.retry_budget import RetryBudget
from pxd.wire import Failure, NewRequest, Row, SampledToken, Step, Tensor, Verdict
from tests.serving.pipeline.frail_executor import nack


def step(*rows, number=1, **fields):
    """Return a step that opens its requests. The prompt of request n has the id 100 + n."""
    opened = tuple(NewRequest(row[0], SamplingParams(), prompt_id=100 + row[0]) for row in rows)
    fields = {"previous_step": number - 1, "num_acked_steps": number} | fields
    return Step(
        pipeline="p",
        session=1,
        step=number,
        rows=tuple(Row(*row) for row in rows),
        tensor=Tensor("i32", (0,)),
        new_requests=opened,
        **fields,
    )


LONE, SHARED = step((1, 50, 1, 1)), step((1, 50, 1, 1), (2, 0, 9, 0))


@pytest.mark.parametrize("code", [None, "executor-failed", "not-finite", "out-of-memory"])
def test_all_kinds_of_failure_get_the_same_verdict(code):
    lone, shared = (
        Witness().rule(each, code and nack(each, code, ""), 0) for each in (LONE, SHARED)
    )
    assert (lone.verdict, lone.prompt_id) == (Verdict((1,), is_alone=True), 101)
    assert (shared.verdict, shared.prompt_id) == (Verdict((1, 2)), None)


def test_engine_may_name_the_culprit_but_all_open_requests_take_memory():
    witness = Witness()
    named = replace(nack(SHARED, "not-finite", ""), request_ids=(2,))
    assert witness.rule(SHARED, named, 0).verdict == Verdict((2,), is_alone=True)
    assert witness.rule(LONE, nack(LONE, "out-of-memory", ""), 0).verdict == Verdict((1,))


def test_image_is_a_culprit_and_without_any_the_machine_is_at_fault():
    assert Witness().rule(None, None, 0).verdict == Verdict(is_machine_fault=True)
    assert Witness().rule(None, None, 0, image_id=7).prompt_id == 7
    assert Witness().rule(LONE, None, 0, image_id=7).verdict == Verdict((1,), includes_image=True)


@pytest.mark.parametrize(("num_acked", "culprits"), [(1, ()), (2, (1,))])
@pytest.mark.parametrize("has_failed_here", [False, True])
def test_refusal_is_excused_only_in_a_step_sent_behind_a_failed_one(
    has_failed_here, num_acked, culprits
):
    witness = Witness()
    if has_failed_here:
        witness.rule(LONE, nack(LONE, "out-of-memory", ""), 0)
    later = step(
        (1, 51, 1, 1), number=2, num_acked_steps=num_acked, previous_step=int(has_failed_here)
    )
    assert witness.rule(later, nack(later, "bad-step", ""), 0).verdict.culprits == culprits


@pytest.mark.parametrize(
    ("failed", "retry", "delay", "is_machine_fault"),
    [
        (LONE, (1, 51, 1, 1), 0, True),
        (LONE, (1, 51, 1, 1), STABLE_AFTER_S, False),
        (LONE, (1, 0, 51, 1), 0, False),  # It has not decoded again.
        (SHARED, (1, 51, 1, 1), 0, False),
        (step((1, 0, 50, 1)), (1, 0, 50, 1), 0, True),
        (step((1, 0, 50, 0)), (1, 48, 16, 0), 0, False),  # Its chunks are smaller now.
    ],
)
def test_machine_answers_once_for_a_failure_that_the_retry_gets_past(
    failed, retry, delay, is_machine_fault
):
    witness = Witness()
    witness.rule(failed, None, 0)
    witness.note_success(step(retry), 0)
    verdicts = [witness.rule(step((3, 0, 9, 1)), None, delay).verdict for _ in range(2)]
    assert [verdict.is_machine_fault for verdict in verdicts] == [is_machine_fault, False]


@pytest.mark.parametrize(("length", "is_machine_fault"), [(50, True), (51, False)])
def test_machine_answers_once_for_a_failure_in_tokens_that_have_worked(length, is_machine_fault):
    witness = Witness()
    witness.rule(LONE, None, 0)
    verdicts = [witness.rule(step((1, 0, length, 0)), None, 0).verdict for _ in range(2)]
    assert [verdict.is_machine_fault for verdict in verdicts] == [is_machine_fault, False]


@pytest.mark.parametrize(("request_id", "culprits"), [(1, ()), (2, (2,))])
def test_request_with_two_failed_steps_in_flight_gets_one_verdict(request_id, culprits):
    witness = Witness()
    witness.rule(LONE, nack(LONE, "executor-failed", ""), 0)
    later = step((request_id, 51, 1, 1), number=2, num_acked_steps=1)
    assert witness.rule(later, nack(later, "executor-failed", ""), 0).verdict.culprits == culprits


@pytest.mark.parametrize(
    ("num_good_steps", "delay", "is_lost", "blamed"),
    [
        (0, 0, True, "batch"),
        (MIN_GOOD_STEPS - 1, 0, True, "batch"),
        (MIN_GOOD_STEPS, 0, True, "machine"),
        (0, STABLE_AFTER_S, True, None),
        (0, 0, False, "machine"),
    ],
)
def test_second_shared_crash_is_the_fault_of_the_batch_unless_its_size_has_worked(
    num_good_steps, delay, is_lost, blamed
):
    witness = Witness()
    for _ in range(MIN_GOOD_STEPS):
        witness.note_success(SHARED, 0)
    assert witness.rule(SHARED, None, 0, is_engine_lost=True).verdict == Verdict((1, 2))
    for alone in ((1, 51, 1, 1), (2, 0, 9, 0)):
        witness.note_success(step(alone), 0)
    for _ in range(num_good_steps):
        witness.note_success(SHARED, 0)
    verdict = witness.rule(SHARED, None, delay, is_engine_lost=is_lost).verdict
    assert verdict == Verdict(
        (1, 2), is_batch_fault=blamed == "batch", is_machine_fault=blamed == "machine"
    )


def test_shared_decodes_and_lone_prefills_do_not_vouch_for_a_step_with_both():
    decodes, prefill = ((1, 50, 1, 1), (2, 60, 1, 1)), (3, 0, 512, 0)
    mixed = step(decodes[0], prefill)
    witness = Witness()
    for blames_batch in (False, True):
        for _ in range(MIN_GOOD_STEPS):
            witness.note_success(step(*decodes), 0)
            witness.note_success(step(prefill), 0)
        verdict = witness.rule(mixed, None, 0, is_engine_lost=True).verdict
        assert verdict == Verdict((1, 3), is_batch_fault=blames_batch)


@pytest.mark.parametrize(("has_completed", "is_machine_fault"), [(True, True), (False, False)])
def test_shared_crash_is_not_the_machines_while_a_culprit_has_only_been_given_up(
    has_completed, is_machine_fault
):
    witness = Witness()
    for _ in range(MIN_GOOD_STEPS):
        witness.note_success(SHARED, 0)
    witness.rule(SHARED, None, 0)
    witness.note_success(step((1, 51, 1, 1), releases=(2,), has_completed=has_completed), 0)
    assert witness.rule(LONE, None, 0).verdict.is_machine_fault == is_machine_fault


@pytest.mark.parametrize(
    ("token", "verdict"), [(9, Verdict((1,), is_alone=True)), (8, Verdict((1, 2)))]
)
def test_row_that_the_engine_has_skipped_is_no_culprit(token, verdict):
    before = step((1, 49, 1, 1), (2, 7, 1, 1))
    before = replace(before, new_requests=[replace(new, eos=(9,)) for new in before.new_requests])
    witness = Witness()
    witness.note_success(before, 0, [SampledToken(1, 50, 5), SampledToken(2, 8, token)])
    ahead = replace(step((1, 50, 1, 1), (2, 8, 1, 1), number=2, is_ahead=True), new_requests=())
    assert witness.rule(ahead, None, 0).verdict == verdict


def test_verdict_against_the_machine_gives_a_request_an_attempt_back():
    budget, attempt = RetryBudget(), SimpleNamespace(num_prefilled=0)
    for code in ("executor-died", "executor-died", "machine-failed", "executor-died"):
        budget.record_failure(attempt, Failure(code, "why"))
    with pytest.raises(EngineFailed):
        budget.record_failure(attempt, Failure("executor-died", "why"))
