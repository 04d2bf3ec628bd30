"""A lone pipeline: the leader tries for a second one again, as one measurement may mislead."""

from typing import Any

import msgspec
import pytest
from trio.testing import MockClock

from pxd.cluster.records import Device
from pxd.control import plan_requests
from pxd.control.moves import SECOND_AGAIN_S, SECOND_S, basis_for
from pxd.planning.result import Basis
from tests.control.leader import Leader, Models, description, nodes

USUAL, BUSY = Device(tflops=1.0, bandwidth=50.0), Device(tflops=0.1, bandwidth=1.0)


async def alone(*, a: float = 16, b: float = 8, c: float = 8) -> Leader:
    """Unless told otherwise a holds the whole model, and so would b and c if c were not so slow."""
    leader = Leader(Models(description), a=a, b=b, c=c)
    for name, device in {"a": USUAL, "b": USUAL, "c": BUSY}.items():
        leader.device(name, device)
    await leader.run_for(5)
    leader.obey()
    assert len(nodes(leader.model().pipelines)) == 1
    return leader


async def test_it_is_found_once_the_speeds_are_better(clock: MockClock) -> None:
    leader = await alone()
    leader.device("c", USUAL)
    await leader.run_for(10)
    assert sorted(map(sorted, nodes(leader.model().pipelines))) == [["a"], ["b", "c"]]


async def test_what_is_being_loaded_comes_first(clock: MockClock) -> None:
    leader = await alone()
    leader.obey("loading")
    stages = {name: member.record.stages for name, member in leader.cluster.members.items()}
    for name, reports in stages.items():
        loading = tuple(msgspec.structs.replace(each, state="loading") for each in reports)
        leader.record(name, stages=loading)
        leader.device(name, USUAL)
    count = len(leader.plans)
    await leader.run_for(10 * SECOND_S)
    assert len(leader.plans) == count
    for name, reports in stages.items():
        leader.record(name, stages=reports)
    await leader.run_for(10)
    assert len(nodes(leader.model().pipelines)) == 2


@pytest.mark.parametrize(("gib", "possible"), [((16, 8, 8), True), ((5, 5, 5), False)])
async def test_full_replans_become_rarer_and_there_are_none_in_vain(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch, gib: tuple[float, ...], possible: bool
) -> None:
    looks = 0

    def watched(*arguments: Any) -> Basis:
        nonlocal looks
        looks += (basis := basis_for(*arguments)).second
        return basis

    leader = await alone(**dict(zip("abc", gib, strict=True)))
    plan = leader.plan
    monkeypatch.setattr(plan_requests, "basis_for", watched)
    await leader.run_for(SECOND_S + 5.5 * SECOND_AGAIN_S)
    assert leader.plan is plan
    assert looks == (6 if possible else 0)
    assert len(plan.models[0].pipelines) == 1
