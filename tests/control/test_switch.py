"""A switch of models commits or rolls back. `tests/simulation/` has that on whole nodes."""

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.bounds import MAX_COUNT
from pxd.cluster.model_choice import ModelChoice, call_off_switch, pin_model
from pxd.cluster.model_settings import SettingsTable
from pxd.control.switch import FAILED_SWITCH_SHOWN_S, end_switch
from pxd.views.causes import explain_failed_switch
from tests.control.leader import CRASH, Leader, Models, description, nodes

COMMITTED = ModelChoice(("new",))
ROLLED_BACK = ModelChoice(("sums",))


async def begin_switch() -> Leader:
    """Return a cluster in which "new" has begun to load on a, which holds only one model."""
    leader = Leader(Models(description), a=10)
    await leader.run_for(5)
    leader.obey()
    await leader.run_for(5)
    leader.store("a", "new")
    leader.choose("new", outgoing=("sums",))
    await leader.run_for(20)
    assert leader.states() == {"new": "planned"}
    assert nodes(leader.model("new").pipelines) == [["a"]]
    leader.obey("loading")
    await leader.run_for(5)
    return leader


def outcome(leader: Leader) -> ModelChoice | None:
    members = leader.cluster.members
    return end_switch(leader.choice, leader.view.model_settings, leader.plan, members)


def explain(leader: Leader) -> str:
    return explain_failed_switch(leader.plan.failed_switch, leader.cluster.members)


async def test_switch_commits_only_after_the_self_test(clock: MockClock) -> None:
    leader = await begin_switch()
    leader.obey()
    leader.head("a", self_test="pending")
    await leader.run_for(300)
    assert outcome(leader) is None
    leader.head("a", self_test="passed")
    assert outcome(leader) == COMMITTED


async def test_quarantine_rolls_back_and_plans_say_why_for_an_hour(clock: MockClock) -> None:
    leader = await begin_switch()
    leader.quarantine("a", "new")
    await leader.run_for(5)
    assert outcome(leader) == ROLLED_BACK
    assert leader.model("sums").pipelines, "the old model loads without waiting for the rollback"
    leader.choose("sums")
    await leader.run_for(FAILED_SWITCH_SHOWN_S - 60)
    assert explain(leader).startswith("new crashed on a")
    assert "sums is pinned again" in explain(leader)
    await leader.run_for(120)
    assert leader.plan.failed_switch is None


async def test_repeated_command_gets_another_try(clock: MockClock) -> None:
    leader = await begin_switch()
    leader.quarantine("a", "new")
    await leader.run_for(5)
    leader.choose("new", outgoing=("sums",))
    assert outcome(leader) is None
    await leader.run_for(20)
    assert leader.model("new").pipelines
    assert leader.plan.failed_switch is None


async def test_old_model_serves_while_another_machine_fetches_the_layers(clock: MockClock) -> None:
    leader = await begin_switch()
    leader.add("b", 10)
    leader.quarantine("a", "new")
    await leader.run_for(5)
    assert outcome(leader) is None
    assert [part.node for part in leader.model("new").standby] == ["b"]
    assert leader.model("sums").pipelines


async def test_stage_that_fails_without_a_quarantine_rolls_back(clock: MockClock) -> None:
    """A full disk is such a failure."""
    leader = await begin_switch()
    leader.obey("failed")
    await leader.run_for(5)
    assert outcome(leader) == ROLLED_BACK


def pin(table: SettingsTable, now: float, name: str, *, only: bool = True) -> SettingsTable:
    return table.with_choice(2e9 + now, pin_model(table.choice, name, only=only), name, only=only)


def commit(table: SettingsTable) -> SettingsTable:
    return table.with_switch_ended(ModelChoice(table.choice.names))


def roll_back(table: SettingsTable) -> SettingsTable:
    return table.with_switch_ended(call_off_switch(table.choice))


def merged(one: SettingsTable, other: SettingsTable) -> SettingsTable:
    assert one.merge(other) == other.merge(one)
    return one.merge(other)


def test_ends_of_one_switch_merge_to_the_commit_and_lose_to_later_commands() -> None:
    before = pin(pin(SettingsTable(), 0, "qwen", only=False), 1, "gemma", only=False)
    switching = pin(before, 2, "new")
    assert roll_back(switching).choice == ModelChoice(("qwen", "gemma"))
    assert merged(commit(switching), roll_back(switching)).choice == COMMITTED
    by_owner = pin(switching, 3, "gemma")
    assert merged(by_owner, commit(switching)).choice.names == ("gemma",)
    assert pin(commit(switching), 3, "qwen", only=False).choice.names == ("new", "qwen")


def test_later_of_two_switches_wins_unless_it_fails() -> None:
    before = pin(SettingsTable(), 0, "old")
    home = commit(pin(before, 1, "earlier"))
    laptop = pin(before, 2, "later")
    assert merged(home, commit(laptop)).choice == ModelChoice(("later",))
    assert merged(home, roll_back(laptop)).choice == ModelChoice(("earlier",))
    assert merged(home, pin(before, 2, "old")).choice == ModelChoice(("old",))

    under_way = merged(home, laptop)
    assert under_way.choice == ModelChoice(("later",), ("earlier",))
    assert commit(under_way).choice == ModelChoice(("later",))
    assert roll_back(under_way).choice == ModelChoice(("earlier",))


def test_commit_keeps_the_models_that_were_pinned_during_the_switch() -> None:
    switching = pin(pin(SettingsTable(), 0, "old"), 1, "new")
    switching = pin(pin(switching, 2, "embedder", only=False), 3, "new", only=False)
    assert commit(switching).choice == ModelChoice(("new", "embedder"))


async def test_leader_that_is_cancelled_during_a_decision_ends_cleanly(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cancel_meanwhile(function, *arguments):
        await trio.sleep(0.1)
        scope.cancel()
        with trio.CancelScope(shield=True):  # as a thread does
            await trio.sleep(1)
        return function(*arguments)

    leader = Leader(Models(description), a=10)
    monkeypatch.setattr(trio.to_thread, "run_sync", cancel_meanwhile)
    with trio.CancelScope() as scope:
        await leader.run_for(5)
    assert scope.cancelled_caught


async def test_model_that_already_serves_commits_even_with_a_warning(clock: MockClock) -> None:
    leader = await begin_switch()
    leader.obey()
    [report] = leader.cluster.members["a"].record.stages
    mismatch = replace(CRASH, kind="decode-mismatch", machine="a")
    leader.record("a", stages=(replace(report, decode_mismatch=mismatch),))
    assert outcome(leader) == COMMITTED


async def test_decode_mismatch_rolls_back_and_says_how_to_serve_anyway(clock: MockClock) -> None:
    leader = await begin_switch()
    leader.quarantine("a", "new", kind="decode-mismatch")
    await leader.run_for(5)
    assert outcome(leader) == ROLLED_BACK
    assert "`pxd set new --decode-check off`" in explain(leader)


def test_a_commit_is_no_new_pin() -> None:
    switching = pin(pin(SettingsTable(), 0, "old"), 1, "new")
    assert commit(switching).pin_stamp_of("new") == switching.pin_stamp_of("new")


def test_a_pin_that_claims_to_come_from_the_future_blocks_no_later_one() -> None:
    switching = pin(pin(SettingsTable(), 0, "old"), 1, "new")
    forged = tuple(replace(entry, pinned_at=MAX_COUNT) for entry in switching.pins)
    committed = commit(replace(switching, pins=forged))
    assert pin(committed, 2, "later", only=False).choice.names == ("new", "later")
