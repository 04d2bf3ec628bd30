"""Status shows a queue, and names what helps if it lasts."""

import math
import threading

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.api_types.status import ModelView
from pxd.cluster.model_choice import ModelChoice
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.plans import Epoch, ModelPlan, Plan
from pxd.cluster.records import RequestCounts
from pxd.control.snapshot import Snapshot
from pxd.serving.status import queues
from pxd.serving.status.queues import list_queue_remedies
from tests.control.leader import Leader, Models, description

HYBRID = replace(description(), state_bytes=(20 << 20,) * 6)
CROWD = RequestCounts(running=2, waiting=5, is_overloaded=True)


async def remedies(leader: Leader, counts: RequestCounts, slots: int = 2) -> str:
    await leader.run_for(5)
    leader.obey()
    [head] = leader.view.record.stages
    capabilities = replace(head.capabilities, max_requests=slots)
    leader.record("a", stages=(replace(head, counts=counts, capabilities=capabilities),))
    idle = leader.view.idle_snapshot()
    return "\n".join(list_queue_remedies(leader.model(), idle, leader.cluster.members))


@pytest.mark.parametrize(
    ("gib", "slots", "command"),
    [
        pytest.param(16, 2, "--parallel 8`", id="room-for-all"),
        pytest.param(8.7, 2, "`pxd invite`", id="no-room"),
        pytest.param(16, 8, "`pxd invite`", id="slots-are-free"),
    ],
)
async def test_parallel_is_advised_only_if_it_helps(
    clock: MockClock, gib: float, slots: int, command: str
) -> None:
    leader = Leader(Models(lambda: HYBRID), a=gib)
    assert (await remedies(leader, CROWD, slots)).endswith(command)
    assert not await remedies(leader, replace(CROWD, is_overloaded=False), slots)


async def test_the_owners_own_limits_are_named(clock: MockClock) -> None:
    leader = Leader(Models(lambda: HYBRID), a=16, b=16)
    leader.ask(replicas=1)
    leader.record("a", max_requests=2)
    limit, replicas = (await remedies(leader, CROWD, slots=8)).splitlines()
    assert "on a: `pxd config max-requests --unset`" in limit
    assert replicas.endswith("`pxd set sums --replicas 2`")


async def test_status_neither_waits_for_a_slow_search_nor_starts_a_second(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    crowded = ModelView(
        name="sums", state="serving", reason="", layers=6, pipelines=[], requests=CROWD
    )
    plan = Plan(Epoch(1, "a", 1), (ModelPlan(name="sums"),))
    idle = Snapshot(
        leader="a", term=1, members={}, plan=plan, choice=ModelChoice(), settings=SettingsTable()
    )
    may_finish = threading.Event()
    searches = []

    def search(*_: object) -> list[str]:
        searches.append(None)
        may_finish.wait(30)
        return ["Do this"]

    monkeypatch.setattr(queues, "list_queue_remedies", search)
    advisor = queues.QueueAdvisor()
    for _ in range(3):
        [view] = await advisor.with_remedies([crowded], idle, {})
        assert view.queue_remedies == [queues.STILL_SEARCHING]
    may_finish.set()
    monkeypatch.setattr(queues, "MAX_WAIT_S", math.inf)
    [view] = await advisor.with_remedies([crowded], idle, {})
    assert (view.queue_remedies, len(searches)) == (["Do this"], 2)
