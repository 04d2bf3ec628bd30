"""The models that are served: the last choice counts, and there is always a later one."""

from collections.abc import Mapping
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest
import trio
import trio.testing

from pxd import identity
from pxd.cluster.model_choice import ChoiceError, latest_choice, pin_model, unpin_model
from pxd.cluster.model_names import shortest_unique_name
from pxd.cluster.records import MAX_CHOSEN, ModelChoice, NodeRecord
from pxd.models.errors import ModelError
from pxd.serving.operations.served_models import (
    RETRY_S,
    SAVE_AGAIN_S,
    ServedModels,
    choice_from_state,
    choice_to_state,
)
from pxd.serving.requests.find_model import default_model
from pxd.wire import MAX_COUNT, max_count
from tests.serving.views import Described, Remembered, configure, view

NOW = 1.8e9
NOTHING = latest_choice([None], max_count(NOW))


def test_the_latest_choice_counts() -> None:
    first = pin_model(NOTHING, "a", "one", only=True)
    second = pin_model(first, "b", "two", only=True)
    assert latest_choice([second, None, first], max_count(NOW)) == second
    assert pin_model(second, "c", "two", only=True) == second


def test_a_member_cannot_make_the_last_choice_of_all() -> None:
    """One more than the greatest number would be no record that others take."""
    most = max_count(NOW)
    absurd = ModelChoice(MAX_COUNT, "mallory", ("bad",))
    driven = ModelChoice(most, "mallory", ("bad",))
    assert latest_choice([absurd, driven], most) == driven
    mine = pin_model(driven, "a", "good", only=True)
    assert latest_choice([absurd, driven, mine], max_count(NOW + 0.001)) == mine


def test_models_beside_each_other_and_in_place_of_each_other() -> None:
    both = pin_model(pin_model(NOTHING, "a", "demo"), "a", "org/two")
    assert (both.names, both.outgoing) == (("demo", "org/two"), ())
    assert pin_model(both, "b", "demo") == both
    only = pin_model(both, "a", "three", only=True)
    assert (only.names, only.outgoing) == (("three",), ("demo", "org/two"))
    back = pin_model(only, "a", "demo")
    assert (back.names, back.outgoing) == (("three", "demo"), ("org/two",))
    left = unpin_model(back, "a", "org/two")
    assert (left.names, left.outgoing) == (("three", "demo"), ())
    none = unpin_model(unpin_model(left, "a", "three"), "a", "demo")
    assert (none.stamp, none.names) == (both.stamp + 5, ())
    with pytest.raises(ChoiceError, match="available: none"):
        unpin_model(none, "a", "demo")


def test_whoever_stops_the_new_model_gets_no_old_one_instead() -> None:
    only = pin_model(NOTHING, "a", "one", only=True)
    assert unpin_model(only, "a", "one").outgoing == ()


def test_there_is_an_end_to_how_many_are_chosen() -> None:
    choice = NOTHING
    for number in range(MAX_CHOSEN):
        choice = pin_model(choice, "a", f"m{number}")
    with pytest.raises(ChoiceError, match="at most"):
        pin_model(choice, "a", "one-more")
    assert pin_model(choice, "a", "one-more", only=True).names == ("one-more",)
    record = NodeRecord(id="a", name="a", choice=pin_model(choice, "a", "x", only=True))
    again = msgspec.msgpack.decode(msgspec.msgpack.encode(record), type=NodeRecord)
    assert again == record


def test_what_is_remembered() -> None:
    choice = ModelChoice(4, "a", ("one", "two"), ("zero",))
    state = identity.NodeState(models=choice_to_state(choice))
    raw = msgspec.json.encode(state)
    assert choice_from_state(msgspec.json.decode(raw, type=identity.NodeState)) == choice
    assert choice_from_state(identity.NodeState()) is None


class Models:
    """In place of a `ModelManager`."""

    def __init__(self) -> None:
        self.broken = {"nonsense"}
        self.store = self.pulls = self

    def find(self, requested: str) -> None:
        return None

    async def choose(self, requested: str, *_: object, **__: object) -> str:
        name = shortest_unique_name(requested) if " " in requested else requested
        await trio.sleep(100 if name.startswith("slow") else 0)
        if name in self.broken:
            raise ModelError("no such model")
        return name

    choose_at_start = choose

    async def config(self, name: str) -> SimpleNamespace:
        return SimpleNamespace(left_out=())


class Node:
    """Node a, alone."""

    def __init__(
        self,
        choice: ModelChoice | None = None,
        *,
        seniority: int = 1,
        asked: str | None = None,
        saved: Remembered | None = None,
    ) -> None:
        self.records = Described("a")
        self.records.update(choice=choice, seniority=seniority)
        self.saved, self.models = saved or Remembered(), Models()
        self.view = view("a", gossip=self.records, saved=self.saved)
        self.served_models = ServedModels(self.view, self.models, asked, self.store)  # type: ignore[arg-type]

    async def store(self, name: str, values: Mapping[str, object]) -> None:
        await trio.lowlevel.checkpoint()
        configure(self.view, name, values)

    @property
    def chosen(self) -> ModelChoice | None:
        return self.records.record.choice


def test_the_option_of_the_daemon_replaces_what_was_served_once_it_has_settled() -> None:
    node = Node(ModelChoice(3, "b", ("one", "two")), seniority=0, asked="demo")
    node.served_models.on_change()
    assert node.chosen == ModelChoice(3, "b", ("one", "two"))
    node.records.update(seniority=1)
    node.served_models.on_change()
    assert node.chosen == ModelChoice(4, "a", ("demo",), ("one", "two"))


def test_the_option_stops_no_model_that_was_put_beside_it() -> None:
    node = Node(ModelChoice(3, "b", ("demo", "two")), asked="demo")
    node.served_models.on_change()
    assert node.chosen == ModelChoice(3, "b", ("demo", "two"))


async def test_demo_never_stands_in_for_the_option_even_after_a_restart(
    clock: trio.testing.MockClock,
) -> None:
    node = Node(asked="demo with adapter /home/ann/slow")
    node.models.broken.add("slow")
    joined = view("b", node.records.members)
    node.served_models.on_change()
    with trio.move_on_after(101):
        await node.served_models.run()
    assert (joined.choice.names, default_model(joined)) == ((), "")
    assert "slow cannot be loaded: no such model" in node.records.record.problem
    node = Node(node.chosen, saved=node.saved)
    node.models.broken.add("slow")
    node.served_models.on_change()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.served_models.run)
        await trio.sleep(101)
        assert node.view.choice.names == ()
        node.models.broken.clear()
        await trio.sleep(RETRY_S + 100)
        assert (node.view.choice.names, node.view.choice.outgoing) == (("slow",), ())
        assert node.records.record.problem == ""
        await node.served_models.pin("other")
        assert node.saved.state.asked is None
        nursery.cancel_scope.cancel()


async def test_demo_is_no_default_while_its_replacement_is_prepared(
    clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    node = Node()
    with pytest.raises(ChoiceError):
        await node.served_models.pin("nonsense", only=True)
    assert default_model(node.view) == "demo"
    nursery.start_soon(partial(node.served_models.pin, "slow", only=True))
    await trio.sleep(1)
    assert default_model(node.view) == ""
    await trio.sleep(100)
    assert (node.view.choice.names, node.view.choice.outgoing) == (("slow",), ())


async def test_a_model_that_has_ended_is_not_said_to_go_on(clock: trio.testing.MockClock) -> None:
    node = Node(ModelChoice(3, "b", ("one",), ("zero",)))
    assert (await node.served_models.pin("two")).outgoing == []


async def test_a_choice_that_cannot_be_stored_is_an_error() -> None:
    node = Node()
    node.saved.full = True
    with pytest.raises(ChoiceError, match="nothing has changed"):
        await node.served_models.pin("acme/real", trust_code=True)
    with pytest.raises(ChoiceError, match=r"will serve real, but .*No space"):
        await node.served_models.pin("real")
    with pytest.raises(ChoiceError, match=r"will serve no model, but .*No space"):
        await node.served_models.stop("real")


async def test_a_model_that_does_not_exist_is_not_chosen() -> None:
    node = Node()
    with pytest.raises(ChoiceError, match="no such model"):
        await node.served_models.pin("nonsense", only=True)
    assert node.chosen is None
    chosen = await node.served_models.pin("real")
    assert (chosen.names, chosen.changed) == (["real"], True)
    assert (await node.served_models.pin("real")).changed is False
    await node.served_models.pin("mlx-community/Qwen3-8B-4bit")
    assert (await node.served_models.stop("qwen3:8b")).names == ["real"]


async def test_code_is_trusted_by_its_source() -> None:
    node = Node()
    with pytest.raises(ChoiceError, match="specify the Hugging Face ID"):
        await node.served_models.pin("real", trust_code=True)
    await node.served_models.pin("acme/real", trust_code=True)
    await node.served_models.pin("/own", trust_code=True)
    assert node.saved.state.trusted == ("/own", "acme/real")
    await node.served_models.pin("acme/real")
    await node.served_models.pin("/own", trust_code=False)
    assert node.saved.state.trusted == ("acme/real",)


async def test_a_full_disk_is_tried_again_in_a_while_and_not_with_every_change(
    autojump_clock: trio.testing.MockClock,
) -> None:
    class Disk(Remembered):
        async def save(self, **changes: object) -> None:
            tried.append(trio.current_time())
            await super().save(**changes)

    tried: list[float] = []
    node = Node(ModelChoice(3, "b", ("one",)))
    disk = Disk()
    disk.full = True
    seen = view("a", gossip=node.records, saved=disk)
    choices, changed = ServedModels(seen, Models(), None, node.store), seen.changed  # type: ignore[arg-type]
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(choices.run)
        for _ in range(35):
            await trio.sleep(1)
            changed.notify()
        assert [time - began for time in tried] == [n * SAVE_AGAIN_S for n in range(4)]
        disk.full = False
        await trio.sleep(60)
        assert len(tried) == 5
        changed.notify()
        await trio.testing.wait_all_tasks_blocked()
        assert len(tried) == 6
        nursery.cancel_scope.cancel()


async def test_a_node_chooses_nothing_before_it_has_found_its_cluster(
    clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    node = Node(seniority=0)
    with pytest.raises(ChoiceError, match="try again"):
        await node.served_models.pin("real")
    nursery.start_soon(node.served_models.pin, "real")
    await trio.sleep(1)
    assert node.chosen is None
    node.records.update(seniority=1)
    node.view.changed.notify()
    await trio.sleep(1)
    assert node.chosen is not None
