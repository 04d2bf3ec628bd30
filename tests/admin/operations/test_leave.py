"""A node that leaves waits for others, if anybody can take over, and not for too long."""

from collections.abc import Callable

import pytest
import trio
import trio.testing
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.admin.operations.leave import (
    CLIENTS_GRACE_S,
    MAX_SHUTDOWN_S,
    ActiveRequests,
    GracefulShutdown,
    describe_pending_handovers,
)
from pxd.cluster.reports import RequestCounts
from pxd.control.rollout import LEAVE_GRACE_S
from pxd.serving.requests.generation import NotReady
from tests.control.leader import GIB, Leader, Models, description, nodes
from tests.serving.views import view

LIMIT = 20.0


class Leaver:
    """Node b, of which a is the leader."""

    def __init__(self, leader: Leader) -> None:
        self.leader = leader
        self.view = view("b", leader.cluster.members)
        self.view.changed, self.view.plan = leader.changed, leader.view.plan
        self.clients = ActiveRequests(leader.changed)
        self.departure = GracefulShutdown(self.view, self.clients, LIMIT)
        leader.followers.append(self.view)

    async def leave(self, *events: tuple[float, Callable[[], object]]) -> float:
        """How long it takes, while things happen at the given times."""
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.leader.planner.run)
            for at, event in events:
                nursery.start_soon(self._later, began + at, event)
            await self.departure.prepare()
            took = trio.current_time() - began
            nursery.cancel_scope.cancel()
        return took

    async def _later(self, at: float, event: Callable[[], object]) -> None:
        await trio.sleep_until(at)
        event()
        self.leader.changed.notify()

    def words(self) -> str:
        return self.departure.waits_for


async def serving(answer: Callable[[], object] = description, **memory_gib: float) -> Leaver:
    leader = Leader(Models(answer), **memory_gib)  # type: ignore[arg-type]
    leader.replicate()
    await leader.run_for(30)
    leader.obey()
    await leader.run_for(30)
    return Leaver(leader)


async def replaced_by_c() -> Leaver:
    """Only b serves, and c could."""
    b = await serving(lambda: description(layers=6, layer_bytes=GIB // 4), a=0.1, b=3)
    b.leader.add("c", 3)
    b.leader.record("c", drain="graceful")
    await b.leader.run_for(10)
    b.leader.record("c", drain=None)
    assert nodes(b.leader.model().pipelines) == [["b"]]
    return b


async def test_shutdown_waits_for_replacement_pipeline_and_running_requests(
    clock: MockClock,
) -> None:
    b = await replaced_by_c()
    leader, said = b.leader, []

    def say() -> None:
        said.append((b.words(), nodes(leader.model().pipelines), nodes(leader.model().retiring)))

    needed = describe_pending_handovers("b", leader.plan, leader.cluster.members)
    assert needed == "a plan for sums without this machine"
    took = await b.leave(
        (3, lambda: leader.obey("loading")),
        (5, say),
        (6, lambda: leader.obey(b=2)),
        (9, say),
        (10, lambda: leader.obey(b=0)),
    )
    assert said == [
        ("others to load sums", [["c"]], [["b"]]),
        ("requests for sums to finish or move", [["c"]], [["b"]]),
    ]
    assert 10 <= took < 13
    assert nodes(leader.model().all_pipelines) == [["c"]]


async def test_pipeline_with_unfinished_requests_is_retired_after_leave_grace(
    clock: MockClock,
) -> None:
    b = await serving(a=16, b=16)
    took = await b.leave((3, lambda: b.leader.obey(b=2)))
    assert LEAVE_GRACE_S <= took < LEAVE_GRACE_S + 5
    assert nodes(b.leader.model().all_pipelines) == [["a"]]


async def test_shutdown_stops_waiting_for_handover_at_timeout(clock: MockClock) -> None:
    b = await replaced_by_c()
    assert await b.leave((3, lambda: b.leader.obey("loading"))) == pytest.approx(LIMIT)


async def test_hurry_ends_graceful_shutdown_wait_immediately(clock: MockClock) -> None:
    b = await replaced_by_c()
    loading = (3, lambda: b.leader.obey("loading"))
    assert await b.leave(loading, (7, b.departure.hurry)) == pytest.approx(7)
    again = await replaced_by_c()
    again.departure.hurry()
    assert await again.leave() == 0


async def test_shutdown_is_prompt_if_remaining_nodes_cannot_fit_the_model(clock: MockClock) -> None:
    """The plan has to say so first."""
    b = await serving(a=8, b=8)
    assert [sorted(line) for line in nodes(b.leader.model().pipelines)] == [["a", "b"]]
    assert await b.leave() < 3
    assert b.leader.model().state == "waiting"


async def test_shutdown_stops_waiting_when_all_other_nodes_are_leaving(clock: MockClock) -> None:
    b = await serving(a=16, b=16)
    b.leader.record("a", departure="stop")
    assert await b.leave() == 0
    late = await replaced_by_c()
    for name in "ac":
        late.leader.record(name, departure="stop" if name == "a" else None)
    assert await late.leave(
        (2, lambda: late.leader.record("c", departure="stop"))
    ) == pytest.approx(2)


async def test_shutdown_is_immediate_for_last_node_or_node_without_stages(clock: MockClock) -> None:
    alone = await serving(a=0.1, b=16)
    alone.leader.cluster.members["a"].state = "left"
    assert await alone.leave() == 0
    idle = await serving(a=16, b=0.1)
    assert nodes(idle.leader.model().pipelines) == [["a"]]
    assert await idle.leave() == 0


class Asking:
    """A request of a client of b, from `since` on and for `seconds`."""

    def __init__(self, b: Leaver, since: float, seconds: float = float("inf")) -> None:
        self.told: NotReady | None = None
        self._clients = b.clients
        self._since, self._seconds = since, seconds

    async def run(self) -> None:
        await trio.sleep(self._since)
        try:
            with self._clients.request(), trio.move_on_after(self._seconds):
                self.told = await self._clients.wait_for_abort()
        except NotReady as error:
            self.told = error


async def asked(b: Leaver, *requests: Asking) -> float:
    async with trio.open_nursery() as nursery:
        for request in requests:
            nursery.start_soon(request.run)
        await trio.testing.wait_all_tasks_blocked()
        return await b.leave((3, lambda: b.leader.obey(b=0)))


async def test_shutdown_finishes_client_requests_and_rejects_new_after_handover(
    clock: MockClock,
) -> None:
    """New requests are taken until the others serve."""
    b = await serving(a=16, b=16)
    served, early, late = Asking(b, 0, 9), Asking(b, 2, 3), Asking(b, 7, 1)
    assert await asked(b, served, early, late) == pytest.approx(9)
    assert (served.told, early.told) == (None, None)
    assert late.told is not None
    assert late.told.retry_after > 0


async def test_client_request_is_aborted_at_shutdown_timeout(clock: MockClock) -> None:
    b = await serving(a=16, b=16)
    endless = Asking(b, 0)
    assert await asked(b, endless) == pytest.approx(LIMIT)
    assert "stopping" in str(endless.told)


async def test_last_node_aborts_client_requests_after_short_grace_period(clock: MockClock) -> None:
    b = await serving(a=0.1, b=16)
    b.leader.cluster.members["a"].state = "dead"
    endless = Asking(b, 0)
    assert await asked(b, endless) == pytest.approx(CLIENTS_GRACE_S)
    assert endless.told is not None


async def test_raised_leave_timeout_also_holds_for_the_last_node(clock: MockClock) -> None:
    b = await serving(a=0.1, b=16)
    b.leader.cluster.members["a"].state = "dead"
    b.departure = GracefulShutdown(b.view, b.clients, 300)
    long = Asking(b, 0, 250)
    assert await asked(b, long) == pytest.approx(250)
    assert long.told is None


async def test_the_last_node_waits_for_its_kv_cache_to_reach_the_disk(clock: MockClock) -> None:
    b = await serving(a=0.1, b=16)
    b.leader.cluster.members["a"].state = "dead"
    [head] = b.view.record.heads
    # The record counts a request for up to a second after its end.
    b.view.update(heads=(replace(head, offloading=True, requests=RequestCounts(1)),))
    written_at = CLIENTS_GRACE_S + 5
    took = await b.leave((written_at, lambda: b.view.update(heads=(head,))))
    assert took == pytest.approx(written_at)


async def test_a_later_stage_stays_until_its_head_has_offloaded(clock: MockClock) -> None:
    b = await serving(a=6, b=6)
    [head] = b.leader.view.record.heads
    b.leader.record("a", heads=(replace(head, offloading=True),), departure="stop")
    took = await b.leave((5, lambda: b.leader.record("a", heads=(head,))))
    assert took == pytest.approx(5)


async def test_shutdown_keeps_waiting_for_kv_offload_after_aborting_clients(
    clock: MockClock,
) -> None:
    b = await serving(a=0.1, b=16)
    b.leader.cluster.members["a"].state = "dead"
    [head] = b.view.record.heads
    b.view.update(heads=(replace(head, offloading=True),))
    endless = Asking(b, 0)
    assert await asked(b, endless) == pytest.approx(MAX_SHUTDOWN_S)
    assert endless.told is not None
