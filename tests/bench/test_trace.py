"""A trace of a made-up pipeline, whose true times are known. `tests/e2e/` traces real daemons."""

import json
from collections import defaultdict
from itertools import count, pairwise
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from pxd.api_types.trace import MAX_LOGGED_STEPS, ClusterReading, NodeReading, TracedStage
from pxd.bench.trace import recording as recording_module
from pxd.bench.trace.chrome_format import encode_trace
from pxd.bench.trace.queues import summarize_queues
from pxd.bench.trace.recording import Recording
from pxd.bench.trace.timeline import PipelineSummary, _subtract, build_tracks, summarize_pipeline
from pxd.cli.commands.bench.trace import format_verdict
from pxd.serving.pipeline.step_log import StepLog
from pxd.wire import Row, Sampled, Step, Tensor

NAMES = ("anna", "ben", "carl")
STAGES = [TracedStage("m", "p", index, 3, 4 * index, 4 * index + 4) for index in range(3)]


def make_step(number: int, *rows: Row) -> Step:
    return Step(pipeline="p", session=1, step=number, rows=rows, tensor=Tensor("i32", (0,)))


class Home(NamedTuple):
    """Three stages, and the delay from each to the next. All times are in seconds."""

    compute_s: tuple[float, ...] = (0.010, 0.012, 0.010)
    delay_s: tuple[float, ...] = (0.001, 0.001, 0.001)
    num_users: int = 1
    duration_s: int = 30
    carl_dies_at: float = float("inf")

    def read_clock(self, node: int, now: float) -> float:
        """The clocks are minutes apart, and drift by 100 parts per million."""
        return now * (1 + 1e-4 * node) + (0, 400, -170)[node]

    def record(self) -> Recording:
        logs = [StepLog() for _ in NAMES]
        recording = Recording(self._read(logs, 0.0, None))
        free_at = [0.0] * 3
        ready_at = [0.0] * self.num_users
        next_reading_at = 1.0
        for number in count():
            user = number % self.num_users
            now = ready_at[user]
            if now >= next_reading_at:
                recording.add(self._read(logs, now, recording))
                next_reading_at += 1
                if now >= self.duration_s or recording.stop_reason:
                    break
            step = make_step(number, Row(user, number, 1, 1))
            for node, log in enumerate(logs):
                started_at = max(now, free_at[node])
                free_at[node] = started_at + self.compute_s[node]
                times = (self.read_clock(node, time) for time in (now, started_at, free_at[node]))
                log.record_step(STAGES[node], step, *times)
                now = free_at[node] + self.delay_s[node]
            sampled = Sampled(pipeline="p", session=1, step=number, tokens=())
            logs[0].record_return(sampled, self.read_clock(0, now))
            ready_at[user] = now
        return recording

    def _read(self, logs: list[StepLog], now: float, earlier: Recording | None) -> ClusterReading:
        # Two of three replies are held up on their way back.
        answered_at = now + 0.0005 + 0.05 * (int(now) % 3)
        readings = []
        for node, (name, log) in enumerate(zip(NAMES, logs, strict=True)):
            chunk = log.read(earlier and earlier.positions[name], self.read_clock(node, now))
            is_dead = name == "carl" and now >= self.carl_dies_at
            readings.append(
                NodeReading(name, name, now - 0.0005, answered_at, None if is_dead else chunk)
            )
        return ClusterReading("boot", tuple(readings))


def summarize(home: Home) -> PipelineSummary:
    [pipeline] = build_tracks(home.record().list_steps())
    return summarize_pipeline(pipeline)


def test_shares_are_right_although_the_clocks_differ_and_drift() -> None:
    summary = summarize(Home(delay_s=(0.001, 0.004, 0.003), duration_s=120))
    assert {part.name: part.share for part in summary.parts} == pytest.approx(
        {
            "anna, layers 1–4": 10 / 40,
            "ben, layers 5–8": 12 / 40,
            "carl, layers 9–12": 10 / 40,
            "the link between anna and ben": 1 / 40,
            "the link between ben and carl": 4 / 40,
            "the link between anna and carl": 3 / 40,
        },
        abs=0.002,
    )


@pytest.mark.parametrize(
    ("home", "bottleneck"),
    [
        (Home(compute_s=(0.01, 0.01, 0.03), num_users=8), "carl, layers 9–12"),
        (Home(delay_s=(0.001, 0.02, 0.001)), "the link between ben and carl"),
        (Home(delay_s=(0.001, 0.001, 0.2), num_users=8), "the link between anna and carl"),
        (Home(compute_s=(0.01, 0.01, 0.03), carl_dies_at=5), "carl, layers 9–12"),
        # The stages are busier than this link, but would be much busier without it.
        (Home(delay_s=(0.001, 0.009, 0.001)), "the link between ben and carl"),
        # This link always carries a step, but there are enough of them to hide its latency.
        (Home(delay_s=(0.03, 0.001, 0.001), num_users=8), "ben, layers 5–8"),
    ],
)
def test_slow_stage_or_link_is_named_as_the_bottleneck(home: Home, bottleneck: str) -> None:
    assert summarize(home).bottleneck.name == bottleneck


@pytest.mark.parametrize(
    ("kind", "seconds", "words"),
    [
        ("key-limit", 9.0, "API key's limit"),
        ("pipeline", 9.0, "request slot"),
        ("key-limit", 0.1, "Too few"),
    ],
)
def test_no_machine_is_named_if_all_have_time_to_spare(kind, seconds: float, words: str) -> None:
    log = StepLog()
    start = log.read(None, 0.0).end
    for share in (0.5, 1.5):
        log.record_wait(kind, share * seconds)
    [queue] = summarize_queues(log.read(start, 30.0).waits)
    assert (queue.requests, queue.mean_s) == (2, pytest.approx(seconds))
    summary = summarize(Home())
    assert summary.bottleneck is None
    verdict = format_verdict(summary, [queue])
    assert words in verdict
    assert not any(name in verdict for name in NAMES)


def test_noise_in_the_first_clock_samples_is_not_taken_for_drift() -> None:
    """The clocks agree. From second 15 on, the load fills the link, and delays each request."""
    log = StepLog()

    def read(now: float, earlier: Recording | None) -> ClusterReading:
        there_s, back_s = (0.001, 0.004) if now < 10 else (0.004 if now < 15 else 0.1, 0.001)
        chunk = log.read(earlier and earlier.positions["ben"], now + there_s)
        return ClusterReading("b", (NodeReading("ben", "ben", now, now + there_s + back_s, chunk),))

    recording = Recording(read(0, None))
    log.record_step(STAGES[1], make_step(0), 600.0, 600.0, 600.5)
    for now in (12, *range(20, 602)):
        recording.add(read(now, recording))
    [steps] = recording.list_steps()
    assert steps.spans[0].started_at == pytest.approx(600.0, abs=0.0025)


def test_step_that_ends_after_its_stage_has_joined_another_pipeline_is_left_out() -> None:
    log = StepLog()
    start = log.read(None, 0.0).end
    log.record_step(replace(STAGES[0], pipeline="next"), make_step(0), 0.0, 0.0, 1.0)
    assert not log.read(start, 1.0).spans


def test_file_has_a_track_for_each_stage_and_hop_whose_slices_do_not_overlap() -> None:
    home = Home(delay_s=(0.03, 0.001, 0.001), num_users=8, carl_dies_at=2.5, duration_s=5)
    recorded = home.record()
    pieces = encode_trace(build_tracks(recorded.list_steps()), recorded.list_notes())
    trace = json.loads(b"".join(pieces))
    [note] = trace["otherData"]["notes"]
    assert note == "carl stopped answering after 2 s, so its last steps are missing."
    events = trace["traceEvents"]
    names = {each["tid"]: each["args"]["name"] for each in events if each["name"] == "thread_name"}
    slices = defaultdict(list)
    for event in events:
        if event["ph"] == "X":
            slices[names[event["tid"]]].append((event["ts"], event["ts"] + event["dur"]))
    assert [*slices] == [
        *("anna, layers 1–4", "anna → ben", "ben, layers 5–8"),
        *("ben → carl", "carl, layers 9–12", "carl → anna"),
    ]
    for track in slices.values():
        assert all(first[1] <= second[0] for first, second in pairwise(track))
    assert slices["carl, layers 9–12"][-1][1] < 2.5e6 < slices["ben, layers 5–8"][-1][1]


def test_recording_ends_with_a_note_when_it_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recording_module, "MAX_ENTRIES", 1000)
    assert Home().record().list_notes() == [
        "The trace ends after 9 s, because it holds at most 1,000 steps."
    ]


def test_log_counts_a_steps_tokens_and_the_entries_that_it_has_forgotten() -> None:
    log = StepLog()
    start = log.read(None, 0.0).end
    chunk, last_chunk, decode, drafts = (100, 0), (20, 1), (1, 1), (4, 4)
    rows = [Row(0, 0, *sizes) for sizes in (chunk, last_chunk, decode, drafts)]
    for number in range(MAX_LOGGED_STEPS + 5):
        log.record_step(STAGES[0], make_step(number, *rows), 0.0, 0.0, 1.0)
    read = log.read(start, 0.0)
    first = read.spans[0]
    assert (first.step, read.num_lost) == (5, 5)
    assert (first.prefill_tokens, first.decodes, first.draft_tokens) == (120, 2, 3)
    assert not log.read(read.end, 0.0).spans


INTERVALS = st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30)), max_size=8)


@given(INTERVALS, INTERVALS)
def test_difference_of_intervals_agrees_with_that_of_sets(
    intervals: list[tuple[float, float]], holes: list[tuple[float, float]]
) -> None:
    def list_points(each: list[tuple[float, float]]) -> list[int]:
        return [point for start, end in each for point in range(int(start), int(end))]

    expected = sorted(set(list_points(intervals)) - set(list_points(holes)))
    assert list_points(_subtract(intervals, holes)) == expected
