"""Which events a node derives from its status, what it says of them, and what it keeps."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

from pxd.admin.status import events
from pxd.admin.status.event_log import EventLog, read_history
from pxd.admin.status.events import EventHistory
from pxd.api_types.status import ClusterStatus, ModelView, NodeView, PipelineStageView
from pxd.cluster.records import LostAnswers
from pxd.control.rollout import SPARE_TTL_S
from pxd.views.events import MAX_EVENTS_PER_SUBJECT, format_event
from tests.serving.views import view


def node(name: str, state: Any = "alive", **more: Any) -> NodeView:
    return NodeView(id=name, name=name, state=state, device="", memory_gib=1, stages=[], **more)


def model(*on: str, state: Any = "serving", reason: str = "", name: str = "m") -> ModelView:
    line = [PipelineStageView(node=each, start=0, end=1, state="ready") for each in on]
    return ModelView(name=name, state=state, reason=reason, layers=1, pipelines=[line] * bool(on))


def status(*parts: NodeView | ModelView, uptime: float = 0, plan: bool = True) -> ClusterStatus:
    nodes = {each.id: each for each in (node("anna"), *parts) if isinstance(each, NodeView)}
    return ClusterStatus(
        self_id="anna",
        leader=None,
        term=1,
        epoch="1" if plan else None,
        nodes=list(nodes.values()),
        models=[each for each in parts if isinstance(each, ModelView)],
        uptime=uptime,
    )


class Anna:
    def __init__(self, *, joins: bool = False) -> None:
        self.now = 1000.0
        self._asleep_s = 0.0
        self._start(EventHistory(), 0, joins=joins)

    def _start(self, history: EventHistory, alive_at: float, *, joins: bool) -> None:
        self._began, self._told = self.now, len(history.events)
        self.state = events.record_start(
            history, status(plan=False), self.now, alive_at, joins=joins
        )

    def restart(self, after: float, *, crashed: bool = False) -> list[str]:
        history = (
            self.state.history if crashed else events.record_stop(self.state, status(), self.now)
        )
        told, alive_at, self.now = self._told, self.now, self.now + after
        stored = msgspec.json.decode(msgspec.json.encode(history), type=EventHistory)
        self._start(stored, alive_at, joins=True)
        self._told = told
        return self.sees(after=0, plan=False)

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self._asleep_s = seconds

    def lines(self) -> list[str]:
        return [format_event(each, {}) for each in self.state.history.events]

    def sees(self, *parts: NodeView | ModelView, after: float = 5, plan: bool = True) -> list[str]:
        """Return the new events, if that is the status `after` some seconds awake."""
        self.now += after
        self.state = msgspec.structs.replace(self.state, at=self.now - self._asleep_s)
        self._asleep_s = 0.0
        seen = status(*parts, uptime=self.now - self._began, plan=plan)
        self.state = events.observe(self.state, seen, self.now)
        found, self._told = self.state.history.events[self._told :], len(self.state.history.events)
        return [format_event(each, {}) for each in found]


BEN, CARL = node("ben"), node("carl")


def test_model_loading_on_another_node_is_reported_as_moving() -> None:
    anna = Anna()
    anna.sees(BEN, model("anna"))
    anna.sees(BEN, model("ben", state="loading"))
    assert anna.sees(BEN, model("ben", state="loading")) == ["m is moving"]


@pytest.mark.parametrize(("start", "said"), [(1, "m is moving"), (0, "m is unavailable")])
def test_a_new_split_over_the_same_machines_is_a_move(start: int, said: str) -> None:
    anna = Anna()
    anna.sees(BEN, model("anna", "ben"))
    loading = model("anna", "ben", state="loading")
    loading.pipelines[0][1] = PipelineStageView(node="ben", start=start, end=2, state="loading")
    anna.sees(BEN, loading)
    assert anna.sees(BEN, loading) == [said]


def test_observe_emits_events_for_node_and_model_lifecycle_changes() -> None:
    anna, dead = Anna(), node("ben", "dead")
    assert anna.sees(model(state="loading")) == ["anna started"]
    assert anna.sees(BEN, model("anna", "ben")) == ["ben joined", "m is loaded on anna and ben"]
    assert anna.sees(node("ben", "suspect"), model("anna", "ben")) == []
    assert anna.sees(BEN, model(state="loading")) == anna.sees(BEN, model("anna", "ben")) == []
    assert anna.sees(dead, model(state="loading")) == ["ben went offline"]
    assert anna.sees(dead, model(state="loading", reason="why")) == ["m is unavailable: why"]
    assert anna.sees(model(state="failed", reason="NaN")) == ["m cannot be loaded: NaN"]
    back = node("ben", started=5)
    assert anna.sees(back, model(state="loading")) == ["ben is online again after 15 s"]
    assert anna.sees(back, model("ben")) == ["m is loaded on ben, after 20 s of downtime"]
    assert anna.sees(node("ben", drained=True, started=5), model("anna")) == [
        "ben is drained",
        "m now runs on anna",
    ]
    again = node("ben", started=7)
    assert anna.sees(again, model(state="stopping")) == [
        "ben restarted",
        "ben is no longer drained",
    ]
    assert anna.sees(node("ben", "left"), CARL) == [
        "ben was stopped",
        "carl joined",
        "m is unloaded",
    ]
    assert anna.sees() == ["carl is no longer in the cluster"]


def test_failed_pending_model_emits_one_cannot_be_loaded_event() -> None:
    refused = msgspec.structs.replace(
        status(),
        pending=[ModelView(name="big", state="failed", reason="why", layers=0, pipelines=[])],
    )
    state = events.observe(events.observe(Anna().state, refused, 1001), refused, 1002)
    assert [format_event(each, {}) for each in state.history.events[1:]] == [
        "big cannot be loaded: why"
    ]


def test_resumed_and_lost_requests_are_reported_once() -> None:
    anna = Anna()
    anna.sees(BEN)
    assert anna.sees(node("ben", resumed_answers=1)) == [
        "a request sent to ben was interrupted and resumed"
    ]
    anna.sees(node("ben", resumed_answers=3))
    assert [each.count for each in anna.state.history.events[2:]] == [3]
    lost = node("ben", resumed_answers=3, lost_answers=LostAnswers(2, "why"))
    assert anna.sees(lost) == ["2 requests sent to ben were lost: why"]
    assert anna.sees(lost) == anna.sees(node("ben", resumed_answers=3)) == []
    anna.restart(5)
    assert anna.sees(lost) == anna.sees(lost) == [], "that may have been long ago"


@pytest.mark.parametrize("crashed", [False, True])
def test_restart_emits_only_own_stop_and_start_events(crashed: bool) -> None:
    anna, dora = Anna(), node("dora", "dead")
    anna.sees(BEN, node("carl", drained=True), node("dora"), model("ben"))
    anna.sees(BEN, node("carl", drained=True), dora, model("ben"))
    assert anna.restart(7200, crashed=crashed) == [
        "anna exited unexpectedly around this time" if crashed else "anna was stopped",
        "anna started; it was down for 2 h",
    ]
    # The plan comes before the records of its nodes.
    assert anna.sees(node("carl", drained=True), model(state="loading"), after=1) == []
    for _ in range(10):
        assert anna.sees(BEN, node("carl", drained=True), dora, model("ben")) == []


def test_changes_during_own_downtime_are_reported_without_durations() -> None:
    anna = Anna()
    anna.sees(BEN, CARL, model("anna"))
    anna.sees(node("ben", "dead"), CARL, model("anna"))
    anna.restart(60)
    anna.sees(BEN, after=1)
    assert anna.sees(BEN, node("dora"), model("anna")) == [
        "carl is offline; this machine did not see it disconnect",
        "ben is online again",
        "discovered dora",
        "m is loaded on anna",
    ]


def test_preexisting_members_are_reported_as_discovered_not_joined() -> None:
    anna = Anna(joins=True)
    assert anna.sees(after=50, plan=False) == ["anna started"]
    assert anna.sees(BEN) == []
    assert anna.sees(BEN, model("ben")) == ["discovered ben"]
    assert anna.sees(BEN, CARL, model("ben")) == ["carl joined"]


@pytest.mark.parametrize(("seconds", "span"), [(8, "8 s"), (7200, "2 h")])
def test_waking_from_sleep_emits_woke_up_and_no_peer_offline_events(
    seconds: float, span: str
) -> None:
    anna = Anna()
    anna.sees(BEN, model("ben"))
    anna.sleep(seconds)
    assert anna.sees(BEN, after=0) == [f"anna woke up; it was asleep or paused for {span}"]
    assert anna.sees(node("ben", "dead"), model(state="loading")) == []
    assert anna.sees(node("anna", resumed_answers=1), BEN, model("ben"), after=40) == []


SILENT_BEN, SILENT_CARL = (node(name, "dead", silent=True) for name in ("ben", "carl"))
ON_ALL = model("anna", "ben", "carl")
TROUBLES = [
    (model(state="no_memory", reason="too little"),),
    (model(state="failed", reason="no files"),),
    (),
    (model(state="loading", reason="carl has not started loading layers 1–10 yet"),),
]
"""What a model may go through while a machine is away, and just after its return."""


def test_brief_peer_outage_collapses_into_one_out_of_reach_event() -> None:
    anna = Anna()
    anna.sees(BEN, CARL, ON_ALL)
    before = anna.lines()
    anna.sees(node("ben", "suspect"), CARL, ON_ALL)
    for trouble in TROUBLES:
        anna.sees(SILENT_BEN, CARL, *trouble)
    assert anna.lines() == [*before, "ben went offline"]
    for trouble in TROUBLES:
        anna.sees(BEN, CARL, *trouble)
    anna.sees(BEN, node("carl", resumed_answers=1), ON_ALL)
    anna.sees(BEN, node("carl", resumed_answers=1), ON_ALL, after=100)
    assert anna.lines() == [*before, "ben was out of reach for about 25 s"]


def test_losing_all_peers_is_reported_as_own_node_being_cut_off() -> None:
    anna = Anna()
    anna.sees(BEN, CARL, ON_ALL)
    before = anna.lines()
    anna.sees(node("ben", "suspect"), CARL, ON_ALL)
    anna.sees(SILENT_BEN, node("carl", "suspect"), ON_ALL)
    for trouble in TROUBLES:
        anna.sees(SILENT_BEN, SILENT_CARL, *trouble)
    assert anna.lines() == [*before, "anna has lost contact with all other machines"]
    for trouble in TROUBLES:
        anna.sees(SILENT_BEN, CARL, *trouble)
    anna.sees(BEN, CARL, ON_ALL, after=100)
    assert anna.lines() == [*before, "anna was cut off from the other machines for about 30 s"]


def test_two_node_outage_event_says_either_end_may_have_failed() -> None:
    anna = Anna()
    anna.sees(BEN)
    anna.sees(SILENT_BEN)
    anna.sees(BEN)
    assert anna.lines()[-1].endswith("the network failed at either end")


@pytest.mark.parametrize("ben", [SILENT_BEN, BEN], ids=["stays-away", "returns"])
def test_model_still_down_spare_ttl_after_peer_outage_emits_unavailable_event(
    ben: NodeView,
) -> None:
    anna = Anna()
    anna.sees(BEN, CARL, ON_ALL)
    anna.sees(SILENT_BEN, CARL, ON_ALL)
    down = model(state="loading", reason="why")
    anna.sees(ben, CARL, down)
    assert anna.sees(ben, CARL, down, after=SPARE_TTL_S) == ["m is unavailable: why"]


def test_model_paused_for_sleeping_node_emits_no_unavailable_event() -> None:
    anna = Anna()
    anna.sees(BEN, CARL, ON_ALL)
    before = anna.lines()
    paused = msgspec.structs.replace(model(state="loading"), is_paused=True)
    anna.sees(SILENT_BEN, CARL, paused)
    anna.sees(SILENT_BEN, CARL, paused, after=2 * SPARE_TTL_S)
    anna.sees(BEN, CARL, ON_ALL)
    assert anna.lines() == [*before, "ben was out of reach for about 22 min"]


def test_routine_and_flapping_events_do_not_evict_an_offline_event() -> None:
    anna = Anna()
    anna.sees(BEN)
    anna.sees(node("ben", "dead"))
    for started in range(events.MAX_NOTABLE // 2 + 1):
        anna.sees(node("carl", started=started), model("anna"))
        anna.sees(node("carl", "dead"))
    kept = anna.state.history.events
    assert len(kept) == 3 + events.MAX_ROUTINE + MAX_EVENTS_PER_SUBJECT
    assert format_event(kept[2], {}) == "ben went offline"


@pytest.mark.slow
@pytest.mark.parametrize("content", [b"", b"\xff{", b'{"events":[{"at":1e300,"kind":"died"}]}'])
async def test_event_log_survives_corrupt_file_and_full_disk(
    content: bytes, tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    path, told = tmp_path / "events.json", trio.Event()
    path.write_bytes(content)
    log = EventLog(view("anna"), lambda: status(BEN), path, lambda _: told.set())
    with monkeypatch.context() as patch:
        patch.setattr("pxd.admin.status.event_log.write_atomically", full)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: log.run(expects_peers=False))
            await trio.sleep(5)
            nursery.cancel_scope.cancel()
    assert told.is_set()
    assert path.read_bytes() == content
    await log.close()
    assert [each.kind for each in read_history(path)[0].events] == ["started", "met", "stopped"]


def test_read_history_skips_unknown_event_kinds(tmp_path: Path) -> None:
    path = tmp_path / "events.json"
    path.write_text('{"events": [{"at": 1, "kind": "grouped"}, {"at": 2, "kind": "stopped"}]}')
    history, _ = read_history(path)
    assert [event.kind for event in history.events] == ["stopped"]
