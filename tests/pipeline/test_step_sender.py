"""A split model's head holds a lone request's step until the last stage's drafts arrive."""

import pytest

from pxd.pipeline.step_sender import DRAFTS_WAIT_S
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import StepLimits
from pxd.wire import MAX_MTP_ROWS, Drafted, Drafts, SampledToken
from tests.pipeline.driven_head import DrivenHead
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import request


@pytest.fixture
def head():
    """Its request has the tokens 1 and 2, and its step 1 has yet to return."""
    config = scheduler_config(
        kv_tokens=1024,
        stages=2,
        max_in_flight=2,
        runs_ahead=True,
        has_mtp=True,
        max_drafting_requests=MAX_MTP_ROWS,
    )
    head = DrivenHead(Scheduler(config), lambda _: StepLimits(max_draft_tokens=3)).begin()
    head.add(request(1, [1], 100))
    head.advance()
    assert head.sent.popleft().frame.keeps_drafts
    return head


def drafted(step=1, session=1):
    return Drafted(pipeline="p", session=session, step=step, drafts={1: Drafts((3, 4, 5), 0.0)})


def samples(position, *tokens):
    return [SampledToken(1, at, token) for at, token in enumerate(tokens, position)]


@pytest.mark.parametrize("come_first", [False, True])
def test_drafts_fill_the_next_step_whether_they_follow_or_pass_the_sample(head, come_first):
    if come_first:
        head.advance(drafted(), 1)
    head.complete(1, samples(1, 2))
    assert bool(head.sent) == come_first
    head.advance(drafted(), 1)
    [sent] = head.sent
    assert memoryview(sent.body).cast("i").tolist() == [*sent.frame.token_ids] == [2, 3, 4, 5]
    head.complete(2, samples(2, 3, 4, 9, 8))
    assert head.answers[1].tokens == [2, 3, 4, 9]


def test_a_step_goes_without_drafts_that_are_lost_and_ignores_them_later(head):
    head.complete(1, samples(1, 2))
    for stranger in (drafted(step=0), drafted(session=2)):
        head.advance(stranger, 1)
    assert not head.sent
    while not head.sent:
        head.now = head.next_deadline
        head.advance()
    assert head.now == DRAFTS_WAIT_S
    assert head.sent.popleft().frame.token_ids == (2,)
    head.advance(drafted(), 1)
    head.complete(2, samples(2, 3, 4))
    assert head.answers[1].tokens == [2, 3]


def test_a_second_request_gets_no_placeholders_and_no_held_steps(head):
    head.add(request(2, [7], 100))
    head.complete(1, samples(1, 2))
    frames = [sent.frame for sent in head.sent]
    assert {row.request_id for frame in frames for row in frame.rows} == {1, 2}
    assert all(row.num_tokens == 1 for frame in frames for row in frame.rows)


def test_no_step_waits_for_the_drafts_of_one_that_has_failed(head):
    first = head.scheduler._in_flight[1].to_frame("p", 1)[0]
    head.fail(first, has_culprits=False)
    assert [row.request_id for row in head.sent.popleft().frame.rows] == [1]
