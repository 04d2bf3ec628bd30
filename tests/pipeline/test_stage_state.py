"""What a stage runs, holds back and sends, and to whom."""

import math
import random
from collections import deque

import pytest
from msgspec.structs import replace

from pxd.bounds import MAX_REASON
from pxd.pipeline.stage_state import RETRY_REPORT_S, Route, StageState, make_nack
from pxd.request_options import SamplingParams
from pxd.scheduler.step_window import MAX_WINDOW
from pxd.wire import (
    CopyDone,
    Drafted,
    FramesLost,
    Nack,
    NewRequest,
    Resend,
    Row,
    Sampled,
    Step,
    Tensor,
    Verdict,
)

MIDDLE = Route("p", "head", "next", next_device=2)
LAST = Route("p", "head")


class Stage(StageState):
    """`judged` has the steps whose failures its node has been told of."""

    def __init__(self, route=MIDDLE):
        super().__init__("desk", route, self._reword)
        self.judged = []

    def _reword(self, nack, _ruling):
        self.judged.append(nack.step)
        return f"reworded {nack.reason}"

    def answer(self, code=None, reason="it broke"):
        """Play the engine for the oldest step. Return whether it needs a health check."""
        step, _ = self.oldest_step
        if code:
            return self.on_result(make_nack(step, code, reason), 0)
        if self.route.next_node:
            return self.on_result((step, b"hidden"), 0)
        return self.on_result(Sampled(pipeline="p", session=1, step=step.step, tokens=()), 0)

    def take_frames(self):
        return list(iter(self.next_frame, None))


def make_step(number, session=1):
    """Step `number` has one row, of the request with the same number."""
    return Step(
        pipeline="p",
        session=session,
        step=number,
        rows=(Row(number, 0, 1, 1),),
        tensor=Tensor("i32", (1,)),
        previous_step=number - 1 if number else None,
    )


def start(num_steps, route=MIDDLE):
    stage = Stage(route)
    assert all(stage.receive(make_step(number), 0) for number in range(num_steps))
    return stage


def test_hidden_states_go_to_the_next_stage_and_tokens_to_the_head():
    middle, last = start(1), start(1, LAST)
    assert not middle.answer()
    assert middle.take_frames() == [("next", replace(make_step(0), device=2), b"hidden")]
    assert not last.answer()
    [(node, frame, _)] = last.take_frames()
    assert (node, type(frame)) == ("head", Sampled)


def test_stage_takes_no_more_steps_than_its_window():
    stage = start(MAX_WINDOW)
    assert not stage.receive(make_step(MAX_WINDOW), 0)
    assert stage.take_loss_report(0).frame.reason == "desk: too many steps are waiting"
    stage.answer()
    assert stage.receive(make_step(MAX_WINDOW), 0)


def test_results_wait_behind_a_failure_until_the_engine_proves_healthy():
    stage = start(2)
    assert stage.answer("executor-failed", "x" * MAX_REASON)
    assert not stage.answer()
    assert stage.take_frames() == stage.judged == []

    stage.on_engine_healthy(0)
    (to_head, nack, _), (to_next, step, _) = stage.take_frames()
    assert (to_head, nack.step, nack.machine, nack.verdict.culprits) == ("head", 0, "desk", (0,))
    assert nack.reason == f"reworded {'x' * MAX_REASON}"[:MAX_REASON]
    # The next stage never gets the failed step, and must not wait for it.
    assert (to_next, step.step, step.previous_step) == ("next", 1, None)


@pytest.mark.parametrize("code", ["out-of-memory", "bad-step"])
def test_refused_step_needs_no_health_check(code):
    stage = start(1)
    assert not stage.answer(code)
    assert [frame.code for _, frame, _ in stage.take_frames()] == [code]


def test_loss_of_the_engine_is_blamed_on_the_first_failure_and_ends_the_session():
    stage = start(3)
    stage.answer("executor-failed")
    stage.answer("executor-failed")
    verdict = stage.judge_loss(0, was_in_step=True, image_id=None).verdict
    assert verdict.culprits == (0,)

    node, nack, _ = stage.end_session("executor-died", "it crashed", verdict)
    assert (node, nack.code, nack.verdict) == ("head", "executor-died", verdict)
    assert stage.take_frames() == stage.judged == []
    assert not stage.receive(make_step(0), 0)
    assert [frame.code for _, frame, _ in stage.take_frames()] == ["session-closed"]

    assert stage.receive(make_step(0, session=2), 0)
    stage.answer()
    assert [frame.session for _, frame, _ in stage.take_frames()] == [2]


@pytest.mark.parametrize("was_in_step", [True, False])
def test_death_is_blamed_on_a_step_only_if_that_had_begun(was_in_step):
    verdict = start(1).judge_loss(0, was_in_step=was_in_step, image_id=None).verdict
    assert verdict.culprits == ((0,) if was_in_step else ())
    assert verdict.is_machine_fault != was_in_step


def make_drafting_step(session, num_tokens=1, dtype="f32"):
    """A session's first step, of the same prompt in each session."""
    return replace(
        make_step(0, session),
        new_requests=(NewRequest(0, SamplingParams(seed=1), prompt_id=7),),
        rows=(Row(0, 0, num_tokens, 1),),
        tensor=Tensor(dtype, (num_tokens,)),
        keeps_drafts=True,
        num_mtp_tokens=3,
    )


def test_prompt_that_always_kills_the_drafter_is_never_the_machines_fault():
    stage = Stage(LAST)
    for session in range(1, 6):
        # Each retry has the token that was sampled before the last crash.
        assert stage.receive(make_drafting_step(session, num_tokens=10 + session), 0)
        stage.answer()
        ruling = stage.judge_loss(0, was_in_step=True, image_id=None)
        assert (ruling.prompt_id, ruling.verdict.is_machine_fault) == (7, False)
        stage.end_session("executor-died", "it crashed", ruling.verdict)


@pytest.mark.parametrize("order", ["result first", "drafts first", "whole model"])
def test_death_after_the_drafts_is_the_machines_fault(order):
    stage = Stage(LAST)
    drafted = Drafted(pipeline="p", session=1, step=0, drafts={})
    assert stage.receive(make_drafting_step(1, dtype="i32" if order == "whole model" else "f32"), 0)
    if order == "drafts first":
        stage.on_report(drafted)
    stage.answer()
    if order == "result first":
        stage.on_report(drafted)
    assert stage.judge_loss(0, was_in_step=True, image_id=None).verdict.is_machine_fault


def test_loss_is_reported_until_the_head_has_heard_of_it():
    stage = start(1)
    assert stage.next_deadline == math.inf
    assert not stage.receive(make_step(2), 0)
    report = stage.take_loss_report(0)
    assert report == ("head", FramesLost(pipeline="p", reason="desk: a step has not arrived"), b"")
    assert stage.take_loss_report(0) is None

    stage.on_send_failed(report, "no route", 7)
    assert stage.next_deadline == 7 + RETRY_REPORT_S
    assert stage.take_loss_report(7) is None
    assert stage.take_loss_report(8).frame.reason == "desk: no route"


def test_spare_tells_its_old_head_only_of_the_end_of_the_session():
    stage = start(1)
    stage.answer()
    stage.route = MIDDLE._replace(next_node=None, is_spare=True)
    stage.on_loss("no route")
    assert stage.take_frames() == []
    assert stage.take_loss_report(0) is None
    node, nack, _ = stage.end_session("session-closed", "it is reloading", Verdict())
    assert (node, nack.reason) == ("head", "desk: it is reloading")


def test_frames_of_a_former_pipeline_are_dropped():
    stage = start(1)
    report = CopyDone(pipeline="p", session=1, event=0)
    assert stage.on_report(report) == ("head", report, b"")
    stage.route = MIDDLE._replace(pipeline="other")
    stage.answer()
    assert stage.take_frames() == []
    assert stage.on_report(report) is None


@pytest.mark.parametrize("seed", range(40))
def test_each_step_runs_once_and_gets_one_outcome_whatever_is_lost(seed):
    """The head repeats steps at random, and frames vanish in both directions."""
    rng = random.Random(seed)
    num_steps = 20
    stage = Stage(LAST)
    ran, failed, outcomes = [], [], {}
    in_engine = deque()
    awaits_check = False
    for _ in range(20_000):
        num_acked = next(number for number in range(num_steps + 1) if number not in outcomes)
        if num_acked == num_steps:
            break
        event = rng.choice(["step", "step", "answer", "check", "resend", "send"])
        if event == "step":
            number = min(num_acked + rng.randrange(4), num_steps - 1)
            step = replace(make_step(number), num_acked_steps=num_acked)
            if (ran or not number) and stage.receive(step, 0):
                ran.append(number)
                in_engine.append(number)
        elif event == "answer" and in_engine:
            code = rng.choice([None, None, None, "not-finite", "out-of-memory"])
            number = in_engine.popleft()
            failed += [number] if code else []
            awaits_check |= stage.answer(code)
        elif event == "check" and awaits_check:
            stage.on_engine_healthy(0)
            awaits_check = False
        elif event == "resend":
            stage.receive(Resend(pipeline="p", session=1, num_acked_steps=num_acked), 0)
        elif event == "send" and (sent := stage.next_frame()) and rng.random() < 0.7:
            assert outcomes.setdefault(sent.frame.step, sent.frame) == sent.frame
    assert ran == sorted(outcomes) == list(range(num_steps))
    assert stage.judged == failed == [n for n in ran if isinstance(outcomes[n], Nack)]
