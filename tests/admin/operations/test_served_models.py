"""The models that are served: the last choice counts, and there is always a later one."""

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from pxd.admin.operations.replicated_state import AccessError
from pxd.admin.operations.served_models import (
    RETRY_S,
    SAVE_AGAIN_S,
    ServedModels,
)
from pxd.bounds import MAX_COUNT, max_count
from pxd.cluster.model_choice import (
    MAX_CHOSEN,
    ChoiceError,
    ModelChoice,
    PinEntry,
    pin_model,
    unpin_model,
)
from pxd.cluster.model_names import shortest_unique_name
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.plans import Epoch, ModelPlan, Plan
from pxd.models.errors import ModelError
from pxd.serving.requests.find_model import default_model
from tests.serving.views import Described, Remembered, choose, view

NOW = 1.8e9
NOTHING = ModelChoice()


def test_pins_merge_by_model_and_keep_their_order() -> None:
    common = SettingsTable().with_choice(NOW, ModelChoice(("z", "a")))
    laptop = common
    for names in [("z", "a", "trip"), ("z", "a"), ("z",), ()]:
        laptop = laptop.with_choice(NOW + 1, ModelChoice(names))
    home = common.with_choice(NOW + 2, ModelChoice(("z", "a", "home")), "home")
    home = home.with_choice(NOW + 3, home.choice, "z")
    assert home.merge(laptop) == laptop.merge(home)
    assert home.merge(laptop).choice.names == ("z", "home")


def test_merge_ignores_pin_with_stamp_far_in_the_future() -> None:
    absurd = SettingsTable(pins=(PinEntry(MAX_COUNT, "bad", "pinned"),))
    assert SettingsTable().merge(absurd, max_count(NOW)).choice == NOTHING


def test_pin_model_adds_or_replaces_and_unpin_model_removes() -> None:
    both = pin_model(pin_model(NOTHING, "demo"), "org/two")
    assert (both.names, both.outgoing) == (("demo", "org/two"), ())
    assert pin_model(both, "demo") == both
    only = pin_model(both, "three", only=True)
    assert (only.names, only.outgoing) == (("three",), ("demo", "org/two"))
    back = pin_model(only, "demo")
    assert (back.names, back.outgoing) == (("three", "demo"), ("org/two",))
    left = unpin_model(back, "org/two")
    assert (left.names, left.outgoing) == (("three", "demo"), ())
    none = unpin_model(unpin_model(left, "three"), "demo")
    assert none == NOTHING
    with pytest.raises(ChoiceError, match="available: none"):
        unpin_model(none, "demo")


def test_unpinning_the_replacement_model_clears_outgoing_models() -> None:
    only = pin_model(pin_model(NOTHING, "old"), "one", only=True)
    assert only.outgoing == ("old",)
    assert unpin_model(only, "one").outgoing == ()


def test_pin_model_rejects_more_than_max_chosen_models() -> None:
    choice = NOTHING
    for number in range(MAX_CHOSEN):
        choice = pin_model(choice, f"m{number}")
    with pytest.raises(ChoiceError, match="at most"):
        pin_model(choice, "one-more")
    assert pin_model(choice, "one-more", only=True).names == ("one-more",)


class Models:
    """In place of a `ModelManager`."""

    def __init__(self) -> None:
        self.broken = {"nonsense"}
        self.variants = self.pulls = self
        self.cancel_lookups = Mock()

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
        self.records.update(seniority=seniority)
        self.saved, self.models = saved or Remembered(), Models()
        self.view = view("a", gossip=self.records, saved=self.saved)
        if choice:
            choose(self.view, *choice.names, outgoing=choice.outgoing)
        self.served_models = ServedModels(self.view, self.models, asked, self.store)  # type: ignore[arg-type]

    async def store(self, change: Callable[[SettingsTable], SettingsTable]) -> None:
        await trio.lowlevel.checkpoint()
        self.view.model_settings = change(self.view.model_settings)
        if self.saved.full:
            raise AccessError("storage", "No space")

    @property
    def chosen(self) -> ModelChoice | None:
        return self.view.choice if self.view.model_settings.pins else None


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(("one", "two"), ModelChoice(("demo",), ("one", "two")), id="replaces"),
        pytest.param(("demo", "two"), ModelChoice(("demo", "two")), id="keeps-later-pins"),
    ],
)
async def test_the_startup_model_is_pinned_once_the_node_has_settled(
    clock: trio.testing.MockClock, nursery: trio.Nursery, before: tuple, after: ModelChoice
) -> None:
    node = Node(ModelChoice(before), seniority=0, asked="demo")
    nursery.start_soon(node.served_models.run)
    for seniority, expected in enumerate((ModelChoice(before), after)):
        node.records.update(seniority=seniority)
        node.served_models.on_change()
        await trio.sleep(1)
        assert node.chosen == expected


async def test_failing_startup_model_is_retried_across_restart_without_demo_fallback(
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


async def test_default_model_is_empty_instead_of_demo_while_a_pin_is_pending(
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


async def test_pin_result_omits_outgoing_model_that_is_no_longer_served(
    clock: trio.testing.MockClock,
) -> None:
    node = Node(ModelChoice(("one",), ("zero",)))
    assert (await node.served_models.pin("two")).outgoing == []


async def test_pin_raises_choice_error_when_disk_is_full() -> None:
    node = Node()
    node.saved.full = True
    with pytest.raises(ChoiceError, match="nothing has changed"):
        await node.served_models.pin("acme/real", trust_code=True)
    with pytest.raises(ChoiceError, match="No space"):
        await node.served_models.pin("real")
    assert node.chosen == ModelChoice(("real",))


async def test_pin_rejects_unknown_model_and_is_idempotent_for_known_one() -> None:
    node = Node()
    with pytest.raises(ChoiceError, match="no such model"):
        await node.served_models.pin("nonsense", only=True)
    assert node.chosen is None
    chosen = await node.served_models.pin("real")
    assert (chosen.names, chosen.changed) == (["real"], True)
    assert (await node.served_models.pin("real")).changed is False
    await node.served_models.pin("mlx-community/Qwen3-8B-4bit")
    assert (await node.served_models.stop("mlx-community/Qwen3-8B-4bit")).names == ["real"]


async def test_trust_code_is_saved_per_hugging_face_id_or_path() -> None:
    node = Node()
    with pytest.raises(ChoiceError, match="specify the Hugging Face ID"):
        await node.served_models.pin("real", trust_code=True)
    await node.served_models.pin("acme/real", trust_code=True)
    await node.served_models.pin("/own", trust_code=True)
    assert node.saved.state.trusted == ("/own", "acme/real")
    await node.served_models.pin("acme/real")
    await node.served_models.pin("/own", trust_code=False)
    node.models.broken.add("acme/bad")
    with pytest.raises(ChoiceError):
        await node.served_models.pin("acme/bad", trust_code=True)
    assert node.saved.state.trusted == ("acme/real",)


async def test_save_on_full_disk_is_retried_at_intervals_not_on_every_change(
    autojump_clock: trio.testing.MockClock,
) -> None:
    class Disk(Remembered):
        async def save(self, **changes: object) -> None:
            tried.append(trio.current_time())
            await super().save(**changes)

    tried: list[float] = []
    node = Node(ModelChoice(("one",)))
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


async def test_pin_waits_or_times_out_until_node_has_joined_its_cluster(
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


def test_merging_stale_legacy_pin_does_not_undo_an_unpin() -> None:
    old = SettingsTable(pins=(PinEntry(5, "x", "pinned"), PinEntry(5, "y", "pinned", 1)))
    home = old.with_choice(NOW, unpin_model(old.choice, "x"), "x")
    laptop = old.with_choice(NOW + 9, pin_model(old.choice, "z"), "z")
    assert home.merge(laptop).choice.names == ("y", "z")


async def test_later_pin_replaces_nothing_and_leaves_the_switch_undoable() -> None:
    node = Node(ModelChoice(("new",), ("old",)))
    node.view.plan = Plan(Epoch(1, "a", 1), (ModelPlan(name="old"),))
    result = await node.served_models.pin("embedder")
    await node.served_models.stop("new")
    assert set(node.view.choice.names) == {"old", "embedder"}
    assert result.outgoing == []


async def test_repeated_pin_before_the_first_plan_keeps_the_old_model() -> None:
    node = Node(ModelChoice(("new",), ("old",)))
    await node.served_models.pin("new", only=True)
    assert node.view.choice == ModelChoice(("new",), ("old",))


async def test_pin_cancels_earlier_pins_only_if_it_replaces_them() -> None:
    node = Node()
    await node.served_models.pin("one")
    await node.served_models.pin("two", only=True)
    node.models.cancel_lookups.assert_called_once_with("pin")


async def test_stop_of_the_new_model_calls_a_switch_off() -> None:
    node = Node(ModelChoice(("new",), ("old",)))
    await node.served_models.stop("new")
    assert node.view.choice == ModelChoice(("old",))


def test_outgoing_pins_that_an_older_pxd_has_saved_do_not_return() -> None:
    saved = (PinEntry(1 << 40, "new", "pinned"), PinEntry(1 << 40, "old", "outgoing"))
    assert SettingsTable(pins=saved).choice == ModelChoice(("new",))
