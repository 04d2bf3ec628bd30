"""What scripts/check kills makes of what clients saw and of what daemons logged."""

import random
from datetime import datetime

import msgspec
import pytest

from tests.checks.fault_injection.kill_report import SLACK_S, kill_report, lines
from tests.checks.fault_injection.pauses import Death, LogEvents, Pause, pause
from tests.checks.fault_injection.tally import Outcome, RequestTrace
from tests.checks.fault_injection.victims import KINDS, LAYOUTS, Kind, choose, victims

STORY = RequestTrace(
    id="chatcmpl-aa",
    node="ann",
    sent=8.0,
    ended=20.0,
    timeout=60.0,
    gaps=[(8.0, 8.5), (9.0, 12.0)],
    outcome="finished",
    why="",
)
DEATH = Death(node="bob", at=10.0, detectable=10.5, over=16.0)


def stamp(seconds: float) -> str:
    return datetime.fromtimestamp(seconds).isoformat(" ", "milliseconds")


def log(*lines: tuple[float, str]) -> LogEvents:
    return LogEvents.of(["\n".join(f"{stamp(at)} WARNING pxd.x: {words}" for at, words in lines)])


RESUMED = log(
    (10.7, "request aa resumed after a failure (silence: bob is not responding)"),
    (11.0, "request aa is on pipeline 17 now"),
    (11.5, "request bb is on pipeline 17 now"),
    (11.9, "request aa has its next token"),
)


def test_pause_is_measured_from_when_the_kill_became_detectable() -> None:
    found = pause(STORY, DEATH, RESUMED, 0.0)
    assert found is not None
    assert found.resumed
    assert found.seconds == pytest.approx(1.5)
    parts = (found.noticed, found.placed, found.computed, found.text)
    assert parts == pytest.approx((0.2, 0.3, 0.9, 0.1), abs=0.002)


def test_pause_corrects_for_clock_offset_between_client_and_daemon() -> None:
    earlier = msgspec.structs.replace(
        STORY, sent=-92.0, ended=-80.0, gaps=[(b - 100, e - 100) for b, e in STORY.gaps]
    )
    assert pause(earlier, DEATH, RESUMED, 100.0) == pause(STORY, DEATH, RESUMED, 0.0)


def test_pause_of_request_that_was_not_resumed_has_only_a_duration() -> None:
    other = msgspec.structs.replace(STORY, id="chatcmpl-cc")
    assert pause(other, DEATH, RESUMED, 0.0) == Pause(seconds=1.5)
    assert pause(msgspec.structs.replace(other, gaps=[]), DEATH, RESUMED, 0.0) == Pause(seconds=0.0)
    before = msgspec.structs.replace(other, gaps=[(8.0, 9.9)])
    assert pause(before, DEATH, RESUMED, 0.0) == Pause(seconds=0.0)


@pytest.mark.parametrize(("sent", "ended"), [(1.0, 9.0), (17.0, 19.0)])
def test_a_request_outside_the_kill_has_no_pause(sent: float, ended: float) -> None:
    away = msgspec.structs.replace(STORY, sent=sent, ended=ended)
    assert pause(away, DEATH, RESUMED, 0.0) is None


def test_suspicions_are_read_from_logs() -> None:
    events = log((3.25, "bob is not responding"), (4.0, "bob answers again"))
    assert dict(events.suspected) == {"bob": [pytest.approx(3.25, abs=0.002)]}
    assert not events.noticed
    assert not events.placed


def ended(outcome: Outcome, why: str = "", **changes: object) -> RequestTrace:
    return msgspec.structs.replace(STORY, outcome=outcome, why=why, **changes)


@pytest.mark.parametrize(
    ("kind", "trace", "bad"),
    [
        ("head", ended("finished"), False),
        ("head", ended("cut", "its own node went"), False),
        ("head", ended("lost", "no end"), True),
        ("head", ended("wrong", "x instead of y"), True),
        ("head", ended("error", "503 not_ready"), True),
        ("restart", ended("finished"), False),
        ("restart", ended("finished", timeout=2.0), True),
        ("restart", ended("error", "503 not_ready", timeout=16 - 8 + SLACK_S - 1), False),
        ("restart", ended("error", "503 not_ready", timeout=16 - 8 + SLACK_S + 1), True),
        ("restart", ended("error", "in the stream, deadline_exceeded", timeout=11), False),
        ("restart", ended("error", "502 generation_failed", timeout=11), True),
        ("restart", ended("lost", "no end", timeout=11), True),
    ],
)
def test_kill_report_flags_lost_wrong_late_and_unexpectedly_failed_requests(
    kind: Kind, trace: RequestTrace, bad: bool
) -> None:
    found = kill_report(kind, [DEATH], [trace], RESUMED, 0.0)
    assert bool(found.bad) == bad
    assert found.passed != bad
    assert all(words in "\n".join(lines([found])) for words in found.bad)


def test_kill_report_excuses_error_if_last_kill_left_too_little_time() -> None:
    later = msgspec.structs.replace(DEATH, at=17.0, detectable=17.0, over=19.0)
    trace = ended("error", "503 not_ready", timeout=16 - 8 + SLACK_S + 1)
    assert kill_report("restart", [DEATH], [trace], RESUMED, 0.0).bad
    assert not kill_report("restart", [DEATH, later], [trace], RESUMED, 0.0).bad


def test_kill_report_excludes_pauses_of_requests_sent_to_the_victim() -> None:
    at_bob = msgspec.structs.replace(STORY, node="bob")
    found = kill_report("freeze", [DEATH], [STORY, at_bob], RESUMED, 0.0)
    assert (found.requests, found.resumed, found.pauses.count, found.others.count) == (2, 1, 1, 0)
    assert found.detectable.longest == 0.5
    assert found.outcomes == {"finished": 2}


def status(*pipelines: str, leader: str = "a", loads: str = "") -> dict[str, object]:
    """Of pipelines like "abc"; the node that `loads` is not ready."""
    lines = [
        [{"node": node, "state": "loading" if node == loads else "ready"} for node in line]
        for line in pipelines
    ]
    kv = [{"total": 100 * len(line)} for line in lines]
    return {"leader": leader, "models": [{"pipelines": lines, "kv": kv}]}


@pytest.mark.parametrize(
    ("kind", "found"),
    [
        ("node", "abcd"),
        ("executor", "abcd"),
        ("freeze", "abcd"),
        ("largest", "bcd"),
        ("leader", "a"),
        ("head", "b"),
        ("middle", "c"),
        ("tail", "d"),
    ],
)
def test_victims_are_nodes_whose_role_matches_the_kill_kind(kind: Kind, found: str) -> None:
    shown = status("a", "bcd")
    assert victims(kind, shown) == set(found)
    assert choose(random.Random(1), kind, shown) in found


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "restart"])
def test_no_victim_is_chosen_unless_another_ready_pipeline_survives(kind: Kind) -> None:
    assert choose(random.Random(1), kind, status("abc")) is None
    assert choose(random.Random(1), kind, status("abc", "d", loads="d")) is None
    assert victims(kind, status("ab", "cb", leader="b")) <= {"a", "c"}


def test_restart_kind_may_kill_nodes_of_the_only_pipeline() -> None:
    assert victims("restart", status("abc")) == {"a", "b", "c"}


def test_every_kill_kind_is_in_exactly_one_layout() -> None:
    assert sorted(kind for layout in LAYOUTS for kind in layout.kinds) == sorted(KINDS)
