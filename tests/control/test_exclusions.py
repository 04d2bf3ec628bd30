"""A model that lacks only the devices that plans leave out is not said to lack memory."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.admin.status.view import model_views, node_views
from pxd.api_types.status import ClusterStatus
from pxd.cluster.membership.member_list import Member
from pxd.cluster.records import ModelDemand
from pxd.views.causes import explain_cause
from pxd.views.status_rows import StatusRows
from tests.control.leader import Leader, Models, description, nodes


def quarantine(leader: Leader, **changes: object) -> None:
    leader.quarantine("b", **changes)
    leader.record("b", stages=())


def lose_gpu(leader: Leader) -> None:
    [device] = leader.cluster.members["b"].record.devices
    leader.record("b", devices=(replace(device, lost=True),), stages=())


def drain(leader: Leader) -> None:
    leader.record("b", drain="forced", stages=())


def read_screen(leader: Leader) -> list[str]:
    """Return the headline of the status, the model's notes, and the machines' problems."""
    members = {
        node: Member(known.record, "alive", 0, 1) for node, known in leader.cluster.members.items()
    }
    routes = dict.fromkeys(members)
    status = ClusterStatus(
        self_id="a",
        leader="a",
        term=1,
        epoch="1",
        nodes=node_views(members, 0, own_id="a", routes=routes, refused="", plan=leader.plan),
        models=model_views(leader.plan, members),
    )
    rows = StatusRows(status)
    notes = [note.text for note in rows.list_notes(status.models[0])]
    return [rows.headline().text, *notes, *(text for _, text in rows.list_problems())]


@pytest.mark.parametrize(
    ("exclude", "headline", "first_line"),
    [
        (quarantine, "sums has failed on b", "sums crashed on b (layers 4–6, llama.cpp): it was"),
        (lose_gpu, "b has lost a GPU that sums needs", "b has lost a GPU that sums needs"),
        (drain, "b is drained, and the other", "b is drained, and the other machines cannot"),
    ],
    ids=["engine-failed", "gpu-lost", "drained"],
)
async def test_status_begins_with_the_exclusion_and_does_not_mention_memory(
    clock: MockClock, exclude: Callable[[Leader], None], headline: str, first_line: str
) -> None:
    leader = Leader(Models(description), a=6, b=6)
    await leader.run_for(5)
    leader.obey()
    await leader.run_for(5)
    exclude(leader)
    await leader.run_for(5)
    screen = read_screen(leader)
    assert len(screen) == 2, "the cause is stated once"
    assert screen[0].startswith(headline)
    assert screen[1].startswith(first_line)
    assert screen[1].endswith("`"), "it ends with the next step"
    assert "memory" not in "".join(screen)


@pytest.mark.parametrize("exclude", [lose_gpu, drain])
async def test_model_that_is_too_large_anyway_lacks_memory(
    clock: MockClock, exclude: Callable[[Leader], None]
) -> None:
    leader = Leader(Models(description), a=3, b=3)
    exclude(leader)
    await leader.run_for(5)
    assert leader.model().cause.code == "no-memory"


async def test_advice_on_memory_is_given_if_memory_ran_out(clock: MockClock) -> None:
    leader = Leader(Models(description), a=6, b=6)
    quarantine(leader, kind="out-of-memory")
    await leader.run_for(5)
    assert leader.reason().startswith("sums ran out of memory on b")
    assert "Close other programs on b" in leader.reason()


async def test_model_moves_to_other_machines_and_the_failure_is_shown_with_its_own(
    clock: MockClock,
) -> None:
    leader = Leader(Models(description), a=6, b=6, c=6)
    quarantine(leader)
    await leader.run_for(5)
    assert sorted(*nodes(leader.model().pipelines)) == ["a", "c"]
    assert sum("sums crashed on b" in text for text in read_screen(leader)) == 1


async def test_model_on_demand_is_refused_with_the_failure(clock: MockClock) -> None:
    leader = Leader(Models(description), a=6, b=6)
    leader.choose()
    quarantine(leader)
    leader.record("a", demands=(ModelDemand("sums", 1, has_waiting=True),))
    await leader.run_for(5)
    cause = leader.plan.pending["sums"]
    assert explain_cause(cause, "sums", leader.cluster.members).startswith("sums crashed on b")


async def test_new_options_or_a_new_pin_end_a_quarantine_before_its_node_knows(
    clock: MockClock,
) -> None:
    leader = Leader(Models(description), a=6, b=6)
    quarantine(leader)
    await leader.run_for(5)
    assert not leader.model().pipelines
    settings = leader.view.model_settings
    [entry] = leader.cluster.members["b"].record.quarantined
    assert settings.with_choice(2e9, settings.choice, "sums").supersedes("sums", entry.order)
    leader.ask(context=256)
    await leader.run_for(5)
    assert leader.model().pipelines
